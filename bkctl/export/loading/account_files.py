"""Write `accounts.sql`, and the `load.sh` that runs it without changing an existing account.

Each statement is one line, below a comment that names its account, so the script can tell from the
client's line numbers which account has failed. It needs one session for each of its stages:

    create     CREATE USER
    role       CREATE ROLE, where `validate_password.enable` has rejected the hash
    alter      ALTER USER, which turns those roles into the accounts
    rest       the other statements, except for the accounts that were not created
    fallback   the statements in comments, where the line before has failed with one of their errors
    reload     FLUSH PRIVILEGES

An account that TiDB could choose for the script's next login is left out: it would have another
password and no privileges yet, and so lock the user out.

The client repeats a failed statement, and TiDB can quote it, so the script shows neither.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from bkctl.export.model.file_names import LOAD_SCRIPT
from bkctl.tidb.accounts.selection import Selection
from bkctl.tidb.accounts.statements import (
    RELOAD,
    SESSION,
    SHOWN_ERRORS,
    Step,
    group_steps,
    login_steps,
    privilege_steps,
    steps_after_create,
)
from bkctl.tidb.schema.ddl import string_literal

_ACCOUNTS = "accounts.sql"
_HEAD = f"""\
-- TiDB accounts, with their password hashes. Keep this file private.
-- Load it with {LOAD_SCRIPT}. The client alone stops at the first error, and with --force it adds
-- privileges to accounts that already exist.
SET NAMES utf8mb4;
{SESSION};
"""
# Older releases accept the clause and ignore it.
_LIMIT_CHECK = Step("limit", "DO (SELECT max_user_connections FROM mysql.user LIMIT 1)")

_SCRIPT = r"""#!/usr/bin/env bash
# Loads the accounts of this export of bkctl into TiDB. Existing accounts stay as they are.
set -o pipefail
case $1 in
  '' | -*)
    echo 'usage: bash load.sh CLIENT [OPTION]...
example: bash load.sh mysql --host 127.0.0.1 --port 4000 --user root' >&2
    exit 2
    ;;
esac
client=("$@" --batch --skip-column-names --binary-mode --default-character-set=utf8mb4)
client+=(--skip-{table,vertical,auto-vertical-output,html,xml,column-type-info,tee})
client+=(--skip-{show-warnings,safe-updates,named-commands,reconnect} --delimiter=';')
file=$(dirname -- "${BASH_SOURCE[0]}")/@ACCOUNTS@
is_partial=@PARTIAL@
# One line for each error so far: STAGE LINE NUMBER TEXT.
errors='none 0 0'
# The script's own account, the host from which it connects, and the default lifetime of passwords.
login=

# lines STAGE: prints the statements of a stage in their own lines of the file, or the report.
lines() {
  printf '%s\n' "$errors" | login=$login LC_ALL=C awk -v stage="$1" '
    function report(from, what,    text) {
      text = texts[from, FNR]
      if (is_create && !index(" @SHOWN@ ", " " codes[from, FNR] " ")) text = "TiDB rejects it"
      if (is_create && codes[from, FNR] == 1396) print label " exists, and was left as it is"
      else print label ": " what ": " text " (error " codes[from, FNR] ")"
    }
    function has(from) { return (from, FNR) in codes }
    BEGIN { split(ENVIRON["login"], own, "\t") }
    function may_take_login(    at, start, host) {
      at = match(own[1], /@[^@]*$/)
      start = "account \047" substr(own[1], 1, at - 1) "\047@\047"
      host = substr(label, length(start) + 1)
      if (index(label, start) != 1 || host == substr(own[1], at + 1) "\047") return 0
      if (host == "localhost\047" && own[2] ~ /^(127\..*|::1)$/) return 1
      # A netmask is not checked, and a pattern only up to its first wildcard.
      at = match(host "%", /[%_\\]/)
      return index(host, "/") || substr(own[2] "\047", 1, at - 1) == substr(host, 1, at - 1)
    }
    NR == FNR {
      key = $1 SUBSEP $2; codes[key] = $3; sub(/^[^ ]* [^ ]* [^ ]* ?/, ""); texts[key] = $0
      next
    }
    /^-- (account|resource group|all) / { label = substr($0, 4) }
    {
      is_create = /^CREATE USER /
      is_own = is_create && may_take_login()
      if (is_own) skipped[label]
      is_weak = is_create && has("create") && codes["create", FNR] == 1819
      if (is_create && (is_weak ? has("role") || has("alter") : has("create"))) skipped[label]
      is_fallback = /^-- on error / && ("rest", FNR - 1) in codes &&
        index(substr($0, 1, index($0, ":") - 1) " ", " " codes["rest", FNR - 1] " ")
      # A password that looks new is a weaker protection only where passwords expire.
      is_lock = is_fallback && / ACCOUNT LOCK;$/
      if (is_lock && own[3] + 0 == 0) is_fallback = 0
    }
    stage == "report" {
      if (pending != "" && !is_fallback) print pending
      else if (is_lock) print pending (has("fallback") ? "" : "; the account was locked")
      pending = ""
      if (is_own) print label " was left out, because it could take over the login of this " \
        "script; to create it, log in as another user"
      else if (has("role")) report("role", "it was not created")
      else if (has("alter")) report("alter", "it was created only as a locked role")
      else if (has("create") && !is_weak) report("create", "it was not created")
      else if (has("fallback")) report("fallback", "line " FNR " has failed")
      else if (has("reload")) report("reload", "line " FNR " has failed")
      else if (has("rest") && /^DO /) print label ": this TiDB ignores MAX_USER_CONNECTIONS"
      else if (has("rest"))
        pending = label ": line " FNR " has failed: " texts["rest", FNR] " (error " \
          codes["rest", FNR] ")"
      next
    }
    label == "" { print (/^--/ ? "" : $0); next }
    stage == "create" && is_create && !is_own { print; next }
    stage == "role" && is_weak { print "CREATE ROLE " substr(label, 9) ";"; next }
    stage == "alter" && is_weak && !has("role") { print "ALTER" substr($0, 7); next }
    stage == "rest" && !is_create && !/^(--|FLUSH )/ && !(label in skipped) { print; next }
    stage == "fallback" && is_fallback { print substr($0, index($0, ":") + 2); next }
    stage == "reload" && /^FLUSH / { print; next }
    { print "" }
    END { if (pending != "") print pending }
  ' - "$file"
}

fail() { printf 'error: %s\n' "$1" >&2 && exit 1; }

# An error in the settings must stop everything, so they are first tried without --force.
query="SELECT 'ready', tidb_version() <> '', REPLACE(CURRENT_USER(), '''', ''''''),
  SUBSTRING_INDEX(USER(), '@', -1), @@GLOBAL.default_password_lifetime;"
answer=$({ lines settings && echo "$query"; } | "${client[@]}" --skip-force) &&
  [[ $answer == *$'ready\t1\t'* ]] ||
  fail 'nothing was loaded; check the client and its options, and that the server is TiDB'
login=${answer#*$'ready\t1\t'}

for stage in create role alter rest fallback reload; do
  answer=$({ lines $stage && echo "SELECT CONCAT('stage ', 'ended');"; } |
    "${client[@]}" --force 2>&1)
  errors+=$'\n'$(printf '%s\n' "$answer" |
    LC_ALL=C sed -n -E "s/^ERROR ([0-9]+)( \(.....\))? at line ([0-9]+): /$stage \3 \1 /p")
  [[ $'\n'$answer$'\n' == *$'\nstage ended\n'* ]] || fail "the connection was lost. Accounts that \
this run has created may lack privileges; drop them, and run this script again"
done

problems=$(lines report | LC_ALL=C tr '\000-\011\013-\037\177' '?') || fail "cannot read $file"
[ "$is_partial" = 0 ] ||
  problems+=${problems:+$'\n'}'the export itself is incomplete, as its warnings have said'
[ -n "$problems" ] || { echo 'All accounts were created.' && exit 0; }
printf '%s\n' "$problems" | LC_ALL=C sed 's/^/error: /' >&2
echo 'error: everything that is not named above was loaded.' >&2
exit 8
"""


def account_files(selection: Selection, *, is_partial: bool) -> dict[str, str]:
    """Return the files of an export of accounts by their names."""
    values = {
        "ACCOUNTS": _ACCOUNTS,
        "PARTIAL": str(int(is_partial)),
        "SHOWN": " ".join(map(str, SHOWN_ERRORS)),
    }
    script = _SCRIPT
    for name, value in values.items():
        script = script.replace(f"@{name}@", value)
    return {_ACCOUNTS: _HEAD + "".join(_sections(selection)), LOAD_SCRIPT: script}


def _sections(selection: Selection) -> Iterator[str]:
    """Yield the statements. All accounts come first, because roles can be granted in a cycle.

    What only some releases have comes last, so the client alone gets as far as possible.
    """
    logins = [(each, login_steps(each, None)) for each in selection.accounts]
    for each, steps in logins:
        yield _section(f"account {each.name}", steps[:1])
    for each, steps in logins:
        completion = [] if each.resource_group else steps[1:]
        own = *steps_after_create(each), *privilege_steps(each), *completion
        yield _section(f"account {each.name}", own)
    for group in selection.groups:
        step = Step("CREATE RESOURCE GROUP", group.create_statement())
        yield _section(f"resource group {string_literal(group.name.text)}", [step])
    for each, steps in logins:
        completion = steps[1:] if each.resource_group else []
        check = [_LIMIT_CHECK] if each.login.max_connections else []
        yield _section(f"account {each.name}", [*group_steps(each), *completion, *check])
    yield _section("all accounts", [Step("reload", RELOAD)])


def _section(label: str, steps: Iterable[Step]) -> str:
    lines = []
    for each in steps:
        lines.append(_one_line(each.sql))
        if each.fallback:
            errors = " ".join(map(str, each.errors))
            lines.append(f"-- on error {errors}: {' '.join(map(_one_line, each.fallback))}")
    return "".join(f"{line}\n" for line in (f"\n-- {label}", *lines)) if lines else ""


def _one_line(sql: str) -> str:
    """Return a statement as one line, although a name in backticks cannot escape a line break."""
    if {"\n", "\r", "\0"}.isdisjoint(sql):
        return f"{sql};"
    return f"PREPARE bkctl FROM {string_literal(sql)}; EXECUTE bkctl;"
