"""`load.sh`, the script that loads a CSV or SQL export with the mysql or mariadb client.

It runs the files in dependency order, and checks what the servers do not treat as errors: the
data files' digests, the warnings of LOAD DATA, and each table's row count and checksums. A table
that fails does not stop the others. The exit code is 1 after a failure, and 8 if the export lacks
rows, a value may have changed, or the server cannot hold a constraint, an index or a view's
definer.

The client's option files are read, because they have the login. Options after the user's own
reset what else they can change, and an answer of an unexpected form is an error.

Names appear only as quoted arguments, never in comments or as commands.

A CSV file mixes UTF-8 text with raw bytes, so it is read with CHARACTER SET binary. For MySQL and
MariaDB, text is then labeled as UTF-8, column by column, so that they convert it to the column's
character set. TiDB needs no label, and its CONVERT would replace invalid bytes without a warning.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Mapping, Sequence

from bkctl.export.formats import load_risks, value_sums
from bkctl.export.formats.arrow import is_bytes
from bkctl.export.formats.csv_sql import MODE_VARIABLE, CsvRows, session_settings
from bkctl.export.formats.load_risks import Risk
from bkctl.export.formats.sql_comments import for_tidb
from bkctl.export.formats.sql_literals import holds_unchecked_bytes
from bkctl.export.formats.time_zone import sql_time_zone
from bkctl.export.formats.zone_conditions import OFFSETS
from bkctl.export.loading.schema_files import SchemaFiles, schema_script
from bkctl.export.model.request import ExportRequest
from bkctl.export.model.tables import ExportedTable
from bkctl.repository.backupmeta.meta import BackupFile
from bkctl.tidb.accounts.view_definers import (
    describe_invoker,
    needed_definer,
    replace_view,
    trial_query,
)
from bkctl.tidb.rewrite.write_rules import SERVER_ZONE, UTC, WriteRules
from bkctl.tidb.schema.ddl import quoted, string_literal
from bkctl.tidb.schema.partial_indexes import NO_INDEX
from bkctl.tidb.schema.table_info import AUTO_INCREMENT, Column, Table
from bkctl.tidb.values import decode_column as kinds
from bkctl.tidb.values.table_decoder import data_columns
from bkctl.user_data import unmarked

ZoneSamples = Mapping[str, Sequence[str]]
"""Maps the stems of tables to SQL conditions that hold in the time zone of their writers."""

_CSV_INPUT = "/dev/fd/3"
_BEGINNING = r"""#!/usr/bin/env bash
# Loads this export of bkctl into TiDB, MySQL or MariaDB.
usage='usage: bash load.sh [--schema-only | --check-only] [--table DB.TABLE]... [--time-zone ZONE]
  CLIENT [OPTION]...
example: bash load.sh mysql --host 127.0.0.1 --port 4000 --user root'
set -o pipefail

mode=all chosen=() seen=() zone=''
while :; do
  case $1 in
    --schema-only | --check-only) mode=$1 && shift ;;
    --table) chosen+=("$2") && shift 2 || set -- ;;
    --time-zone) [[ $2 =~ ^[A-Za-z0-9_/:+-]+$ ]] && zone=$2 && shift 2 || set -- ;;
    '' | -*) echo "$usage" >&2 && exit 2 ;;
    *) break ;;
  esac
done
client=("$@" --batch --skip-column-names --skip-force --binary-mode --default-character-set=utf8mb4)
client+=(--comments) # A view can have optimizer hints.
client+=(--max-allowed-packet=1G) # With escapes, one row can exceed the client's default.
client+=(--skip-{table,vertical,auto-vertical-output,html,xml,column-type-info,tee})
client+=(--skip-{show-warnings,safe-updates,named-commands,reconnect} --delimiter=';')
# This follows the client's init-command, which is kept because it may select a role.
session="SET NAMES utf8mb4; SET sql_mode = '', sql_select_limit = 9223372036854775807; COMMIT;"
directory=$(dirname -- "${BASH_SOURCE[0]}")
failures=0 differences=0 unfinished=0 create_settings='' has_checks=1 has_foreign_keys=1
# The schema files that have run, the table that this run is filling, and those that it left wrong.
created=() filling='' incomplete=()

warn() { printf 'warning: %s\n' "$1" >&2; }
fail() {
  printf 'error: %s\n' "$1" >&2
  failures=$((failures + 1))
  [ -z "$filling" ] || incomplete+=("$filling")
  return 1
}

# differs MESSAGE: reports data that is not as in the source, although the load has worked.
differs() {
  [ "$mode" = --schema-only ] && return
  printf 'error: %s\n' "$1" >&2
  differences=$((differences + 1))
}

# lacks MESSAGE: reports a part of a table's definition that the server has not created.
lacks() {
  [ "$mode" = --check-only ] && return
  printf 'error: %s\n' "$1" >&2
  differences=$((differences + 1))
}

is_among() {
  local each
  for each in "${@:2}"; do [ "$each" = "$1" ] && return; done
  return 1
}

# wanted NAME: succeeds unless --table selects other tables.
wanted() {
  filling='' table_zone=$zone
  [ ${#chosen[@]} = 0 ] || { is_among "$1" "${chosen[@]}" && seen+=("$1"); } || return
  unfinished=$((unfinished + 1))
}

# finished: ends the steps that began with `wanted`.
finished() { unfinished=$((unfinished - 1)); }

# sql DATABASE [OPTION]...: runs the statements on the standard input. DATABASE is in backticks.
# No option turns off what --verbose and --tee add to the answers, so that is removed.
sql() {
  { printf '%s' "${1:+$session USE $1; }" && cat; } | "${client[@]}" "${@:2}" |
    LC_ALL=C sed -E -e '/^-{14}$/,/^-{14}$/d' -e '/^(Bye)?$/d' \
      -e '/^(Logging to file|Query OK|Records:|Empty set|[0-9]+ rows? in set)/d'
}

# expect PATTERN ANSWER: fails unless the client's answer has the given form.
expect() {
  [[ $2 =~ ^$1$ ]] && return
  echo "The client has printed '${2:0:200}' instead of numbers. Remove options such as" \
    'execute, one-database or -vvv from the command line and the option files (~/.my.cnf).' >&2
  return 1
}
number='[0-9]+' two_numbers=$'[0-9]+\t[0-9]+'

contents() {
  case $1 in
    *.gz) gzip -dc <"$directory/$1" ;;
    *.zst) zstd -dc <"$directory/$1" ;;
    *) cat <"$directory/$1" ;;
  esac
}

digest() { sha256sum 2>/dev/null || shasum -a 256; } # macOS may have only shasum.

# check_files [SHA256:FILE]...: reports the data files that are not as they were exported.
check_files() {
  local each file
  [ "$mode" = --schema-only ] || for each; do
    file=${each#*:}
    # A load fails without the file, and --check-only does not need it.
    [ ! -e "$directory/$file" ] || [[ $(digest <"$directory/$file") = "${each%%:*} "* ]] ||
      differs "$file does not have the SHA-256 with which it was exported. Unless you have edited \
it, copy or export it again, and reload its table."
  done
  return 0
}

# create DATABASE NAME FILE: runs a schema file.
create() {
  filling=''
  [ "$mode" = --check-only ] && return
  { printf '%s' "$create_settings" && contents "$3"; } | sql "$1" ||
    fail "cannot create $2 from $3; see the error above" || return
  created+=("$3") filling=$2
}

# has_run FILE: succeeds if this run has created the object of a schema file.
has_run() { is_among "$1" "${created[@]}"; }

# check_definer DATABASE FILE QUERY STATEMENTS MESSAGE: replaces the view of FILE if its DEFINER
# makes TiDB reject QUERY.
check_definer() {
  [ "$is_tidb" = 1 ] && has_run "$2" || return 0
  [[ $(sql "$1" <<<"$3" 2>&1) == *'ERROR 1356 '* ]] || return 0
  filling=''
  sql "$1" <<<"$4" || fail "the view of $2 cannot be read; see the error above" || return
  lacks "$5"
}

# infer_zone NAME SAMPLES SETTINGS QUERY ASSUMPTION: sets table_zone, unless --time-zone is given.
# QUERY counts the stored values, out of SAMPLES, that the session's time zone reproduces.
infer_zone() {
  local each found best shown="the server's time zone"
  if [ "$mode" = --check-only ]; then
    # The zone of an earlier load cannot be seen. Lightning's is UTC.
    check_zone "$1" "$2" "$3 SET time_zone = '${zone:-+00:00}';" "$4" "$5" \
      "the load (${zone:-UTC, as with Lightning})" \
      'Load it with this script. If it was loaded in another zone, specify that with --time-zone.'
    return
  fi
  [ "$mode" = all ] && [ -z "$zone" ] || return 0
  best=$(printf '%s\n' "$3 $4" | sql '')
  [[ $best =~ ^[0-9]+$ ]] || { differs "$5" && return; }
  for each in "${offsets[@]}"; do
    [ "$best" -lt "$2" ] || break
    # MySQL and MariaDB reject the outermost offsets.
    found=$(printf '%s\n' "$3 SET time_zone = '$each'; $4" | sql '' 2>/dev/null)
    [[ $found =~ ^[0-9]+$ ]] && [ "$found" -gt "$best" ] &&
      best=$found table_zone=$each shown="the time zone $each"
  done
  if [ "$best" = "$2" ]; then
    echo "table $1: its generated values are computed in $shown, which reproduces all $2 sampled \
values."
  else
    differs "table $1: its generated values are computed in $shown, which reproduces only $best of \
$2 sampled values, so some will differ from the source. The writers used several time zones, or \
one with daylight saving time; specify its name with load.sh --time-zone."
  fi
}

# check_zone NAME SAMPLES SETTINGS QUERY ASSUMPTION WHOSE REMEDY: like infer_zone, for a fixed zone.
check_zone() {
  local found
  [ "$mode" = --schema-only ] && return
  found=$(printf '%s\n' "$3 $4" | sql '')
  [[ $found =~ ^[0-9]+$ ]] || { differs "$5" && return; }
  [ "$found" = "$2" ] || differs "table $1: the time zone of $6 reproduces only $found of $2 \
sampled values, so its generated values, index entries or partitions differ from the source. $7"
}

# load DATABASE NAME ROWS COUNT_QUERY MYSQL_LOAD_DATA TIDB_LOAD_DATA SETTINGS [FILE]...
# Loads a table and checks the result. The LOAD DATA statements are empty for SQL files.
load() {
  local database=$1 name=$2 rows=$3 query=$4 statement=$5 file output shown='' warnings=0
  [ "$mode" = --schema-only ] && return
  [ "$is_tidb" = 0 ] || statement=$6
  [ "$mode" = --check-only ] || for file in "${@:8}"; do
    if [ -z "$statement" ]; then
      { printf '%s' "${table_zone:+SET @bkctl_time_zone = '$table_zone'; }$7" &&
        contents "$file"; } | sql "$database"
    else
      output=$(contents "$file" |
        sql "$database" --local-infile=1 3<&0 < <(printf '%s\n' "$statement")) &&
        expect "$number" "${output##*$'\n'}" && {
        warnings=$((warnings + ${output##*$'\n'}))
        [ "$output" = 0 ] || shown=$(head -n 3 <<<"${output%$'\n'*}")
      }
    fi || fail "table $name is incomplete: cannot load $file; see the error above${statement:+.
If it is too large for one transaction, export with --format sql or a smaller --file-size.}" ||
      return
  done
  output=$(printf '%s\n' "$query" | sql "$database") && expect "$two_numbers" "$output" ||
    fail "cannot count the rows of table $name; see the error above" || return
  # The error value of an ENUM is loaded correctly, but causes a warning.
  local found=${output%$'\t'*} expected_warnings=${output#*$'\t'}
  [ "$warnings" -le "$expected_warnings" ] ||
    fail "LOAD DATA changed or skipped rows of table $name ($warnings warnings):
$shown
An export with --format sql also loads the rows that only a lenient SQL mode accepts." || return
  [ "$found" = "$rows" ] || fail "table $name has $found rows, but the export has $rows"
}

# compare DATABASE NAME QUERY CHECKSUM GENERATED_CHECKSUM REMEDY: checks a loaded table's values.
compare() {
  local found
  [ "$mode" = --schema-only ] && return
  found=$(printf '%s\n' "$3" | sql "$1") ||
    fail "cannot compute the checksums of table $2; see the error above" || return
  [ "${found%$'\t'*}" = "$4" ] || fail "table $2 has other values than the export. To see which \
ones a strict SQL mode rejects, empty it, and run its data files with the client" || return
  [ "${found#*$'\t'}" = "$5" ] || fail "table $2 has all rows, but other values in a stored \
generated column. If they were written in another time zone, $6"
}

# has_typed_json DATABASE QUERY: succeeds if a JSON column has kept its dates, times and bytes.
has_typed_json() {
  [ "$is_tidb" = 1 ] && { [ "$mode" != --check-only ] || [ "$(sql "$1" <<<"$2")" = 1 ]; }
}

# setting NAME: prints the value of a global variable, or nothing if the server does not have it.
setting() { echo "SHOW GLOBAL VARIABLES LIKE '$1'" | sql '' | cut -f 2; }

# TiDB accepts a CHECK constraint and discards it, unless the feature is enabled.
require_check_constraints() {
  local value
  [ "$mode" = --check-only ] || [ "$is_tidb" = 0 ] && return
  value=$(setting tidb_enable_check_constraint) ||
    fail 'nothing was loaded, because a setting cannot be read; see the error above' || exit 1
  case $value in
    ON) ;;
    '') has_checks=0 ;;
    *)
      fail 'nothing was loaded, because TiDB would discard the CHECK constraints of this export.
Run SET GLOBAL tidb_enable_check_constraint = ON; and then run this script again.'
      exit 1
      ;;
  esac
}

# TiDB accepts a foreign key and never enforces it, unless the feature is enabled.
check_foreign_keys() {
  [ "$mode" = --check-only ] || [ "$is_tidb" = 0 ] ||
    [ "$(setting tidb_enable_foreign_key)" = ON ] || has_foreign_keys=0
}

# A table is loaded as it was, also into a server that requires a primary key of new tables.
allow_tables_without_key() {
  [ "$mode" = --check-only ] || [ "$(setting sql_require_primary_key)" != ON ] ||
    create_settings='SET SESSION sql_require_primary_key = OFF; '
}

"""
_CONNECTING = f"""offsets=({" ".join(OFFSETS)})
is_tidb=$(echo 'SELECT {for_tidb("1 +")} 0' | sql '') ||
  fail 'cannot connect to the server; check the client and its options' || exit 1
expect '[01]' "$is_tidb" || fail 'nothing was loaded; see the error above' || exit 1

"""
_END = r"""
filling=''
for name in damaged-rows.txt left-out-tables.txt; do
  [ ! -e "$directory/$name" ] || differs "the export itself is missing the data listed in $name."
done
for name in "${chosen[@]}"; do
  is_among "$name" "${seen[@]}" || fail "--table $name: the export has no such table"
done
[ "$failures" != 0 ] || [ "$unfinished" = 0 ] || fail "the script did not finish $unfinished tables"
if [ "$failures" != 0 ]; then
  echo "error: the load is incomplete (errors: $failures). For each table named above, correct" \
    'the cause, and run this script again with --table DB.TABLE. A table or view that already' \
    'existed was left as it is.' >&2
  [ ${#incomplete[@]} = 0 ] ||
    printf 'First drop the table %s, which this run has created.\n' "${incomplete[@]}" >&2
  exit 1
fi
if [ "$differences" != 0 ] && [ "$mode" = --schema-only ]; then
  echo 'error: the schema was created, but it lacks the parts named above.' >&2
  exit 8
elif [ "$differences" != 0 ]; then
  echo 'error: all rows are loaded, but the data named above can differ from the source.' >&2
  exit 8
elif [ "$mode" = --schema-only ]; then
  echo 'The schema was created.'
else
  echo 'Each loaded table has as many rows as the export.'
fi
"""

_UTF8_KINDS = kinds.TEXTS | {kinds.ENUM, kinds.SET, kinds.JSON, kinds.VECTOR}


def load_script(
    request: ExportRequest,
    schemas: SchemaFiles,
    files: Mapping[str, Sequence[BackupFile]],
    zones: ZoneSamples,
) -> str:
    """Return the text of `load.sh`, the script that loads an export into a database server.

    `files` maps the file name prefix of each table to the table's data files.
    """
    lines = []
    if any(table.model.constraints for table in schemas.tables):
        lines.append("require_check_constraints")
    if any(table.model.foreign_keys for table in schemas.tables):
        lines.append("check_foreign_keys")
    if any(_lacks_primary_key(table.model) for table in schemas.tables):
        lines.append("allow_tables_without_key")
    lines += [_command("create", "", "a database or policy", name) for name in schemas.setup_files]
    for table in sorted(schemas.tables, key=lambda table: table.model.sequence is None):
        commands = _table_commands(request, schemas, table, files.get(table.stem, ()), zones)
        lines.append(_if_wanted(table, *commands))
    checks = []
    for table in schemas.tables:
        if (name := schemas.view_files.get(table.stem)) is not None:
            # The view's file drops the table with its name, which must be our placeholder.
            is_ours = _command("has_run", schemas.table_files[table.stem])
            create = f"{{ ! {is_ours} || {_create(table, name)}; }}"
            check = _definer_commands(table, name)
            lines.append(_if_wanted(table, create, *check))
            checks += check
    lines += checks  # A view that has read a placeholder now reads the other view.
    if schemas.ttl_remark:
        lines.append(f'[ "$is_tidb" = 0 ] || {_command("echo", f"{schemas.ttl_remark}.")}')
    return _BEGINNING + _CONNECTING + "".join(f"{line}\n" for line in lines) + _END


def _lacks_primary_key(model: Table) -> bool:
    is_table = model.view is None and model.sequence is None
    return is_table and not (model.pk_is_handle or any(e.is_primary for e in model.indexes))


def _create(table: ExportedTable, file: str) -> str:
    return _command("create", quoted(table.database), table.full_name, file)


def _definer_commands(table: ExportedTable, file: str) -> list[str]:
    """Return any command that makes a view readable if the server lacks its definer."""
    if (definer := needed_definer(table.model)) is None:
        return []
    name = quoted(table.name)
    script = schema_script(replace_view(table.model, name, as_invoker=True))
    message = (
        f"view {table.full_name}: {describe_invoker(str(definer))}. When the definer can read "
        f"them, run {file} with the client."
    )
    arguments = quoted(table.database), file, f"{trial_query(name)};", script, message
    return [_command("check_definer", *arguments)]


def _if_wanted(table: ExportedTable, *commands: str) -> str:
    """Return shell code for the export's `load.sh` script that runs `commands` for one table.

    The code skips the commands if the script's `--table` option does not select `table`. Otherwise
    it runs them in order, and stops at the first failure.
    """
    return " &&\n  ".join((_command("wanted", table.full_name), *commands, "finished"))


def _table_commands(
    request: ExportRequest,
    schemas: SchemaFiles,
    table: ExportedTable,
    files: Sequence[BackupFile],
    zones: ZoneSamples,
) -> Iterator[str]:
    """Yield the shell commands of `load.sh` that create `table` and load its data files `files`.

    A sequence is only created. For an SQL view, a placeholder table is created, so that other views
    can refer to it before it exists.
    """
    schema_file = schemas.table_files.get(table.stem)
    if schema_file is None:
        yield _command("fail", f"cannot create {table.full_name}: it has no schema file")
        return
    yield _create(table, schema_file)
    if table.model.view is not None or table.model.sequence is not None:
        return
    is_csv = request.files.file_format == "csv"
    statements = [
        _csv_statements(table, request.files.time_zone, is_tidb=is_tidb) if is_csv and files else ""
        for is_tidb in (False, True)
    ]
    rows = str(sum(file.total_kvs for file in files))
    arguments = quoted(table.database), table.full_name, rows, _count_query(table), *statements
    rules = WriteRules(table.model)
    lenient = f"SET {MODE_VARIABLE} = '{rules.lenient_mode}'; " * rules.needs_lenient_mode
    if files:
        yield from _zone_commands(request, table, rules, zones.get(table.stem))
    if digests := [f"{file.sha256.hex()}:{file.name}" for file in files]:
        yield _command("check_files", *digests)
    yield _command("load", *arguments, lenient, *(file.name for file in files))
    if files and value_sums.needs_sums(rules, request.files.file_format):
        query = (
            f"SET time_zone = '{UTC}', sql_mode = '{rules.lenient_mode}'; SELECT "
            f"{', '.join(value_sums.sum_expressions(rules))} FROM {_source(table)};"
        )
        sums = value_sums.unpacked(value_sums.added(file.crc64xor for file in files))
        remedy = "export with --format sql" if is_csv else "specify it with --time-zone"
        yield _command("compare", *arguments[:2], query, *map(str, sums), remedy)
    if table.model.cache_table_status:
        remedy = f"ALTER TABLE {quoted(table.database, table.name)} CACHE"
        warning = _command("warn", f"table {table.full_name} is no longer cached; run: {remedy}")
        yield f'{{ [ "$is_tidb" = 0 ] || {warning}; }}'
    for variable, problem in _needed_features(table.model):
        report = _command("lacks", f"table {table.full_name}: {problem}.")
        yield f'{{ [ "${variable}" = 1 ] || {report}; }}'
    if table.unfinished:
        yield _command("differs", f"{unmarked(table.unfinished)}.")
    yield from _changed_values(table, files, is_csv=is_csv)


def _needed_features(model: Table) -> Iterator[tuple[str, str]]:
    """Yield each variable of `load.sh` that must be 1 for a table, and what is wrong otherwise."""
    if any(each.enforced for each in model.constraints):
        yield "has_checks", "TiDB before 7.2 has no CHECK constraints, so it has none"
    if model.foreign_keys:
        remedy = "Set tidb_enable_foreign_key to ON, and load the table again"
        yield "has_foreign_keys", f"TiDB will not enforce the foreign keys. {remedy}"
    if names := ", ".join(each.name.text for each in model.indexes if each.condition):
        yield "is_tidb", f"it lacks the partial indexes {names}, which need TiDB"


def _zone_commands(
    request: ExportRequest, table: ExportedTable, rules: WriteRules, samples: Sequence[str] | None
) -> Iterator[str]:
    """Yield the commands of `load.sh` that choose or check the time zone of a table's load."""
    note = f"{unmarked(describe_time_zone(request, table))}."
    is_csv, zone = request.files.file_format == "csv", sql_time_zone(request.files.time_zone)
    if samples:
        setting = f"SET time_zone = {string_literal(zone) if is_csv else SERVER_ZONE}"
        settings = f"SET sql_mode = '{rules.lenient_mode}'; "
        settings += f"{setting if is_csv else for_tidb(setting)};"
        query = f"SELECT {' + '.join(f'(({each}) IS TRUE)' for each in samples)} AS matches;"
        arguments = table.full_name, str(len(samples)), settings, query, note
        if is_csv:
            yield _command(
                "check_zone", *arguments, "the CSV files", "Export it with --format sql."
            )
        else:
            yield _command("infer_zone", *arguments)
    # The checksums cover stored columns, and a CHECK constraint stores nothing.
    elif rules.zoned_indexes or rules.zoned_filters or rules.zoned_placing:
        is_confirmed = f'[ "$zone" = {shlex.quote(zone)} ]' if is_csv else '[ -n "$zone" ]'
        note += " The export has no samples that show their zone. If it is this one, confirm that "
        note += f"with load.sh --time-zone {zone if is_csv else 'ZONE'}."
        step = "differs" if rules.has_local_times_in_keys else "warn"
        yield f"{{ {is_confirmed} || {_command(step, note)}; }}"


def describe_time_zone(request: ExportRequest, table: ExportedTable) -> str:
    """Return which time zone a load assumes, or "" if nothing in the table depends on it."""
    if request.files.file_format == "parquet" or not WriteRules(table.model).needs_zone:
        return ""
    zone, remedy = "the server's time zone", "specify it with load.sh --time-zone"
    if request.files.file_format == "csv":
        zone, remedy = f"the time zone {sql_time_zone(request.files.time_zone)}", "use --format sql"
    return (
        f"table {table.shown_name}: load.sh computes its generated values, partitions and CHECK "
        f"constraints in {zone}. If the rows were written in another one, {remedy}"
    )


def _csv_statements(table: ExportedTable, time_zone: str, *, is_tidb: bool) -> str:
    """Return the SQL that loads a CSV file into `table`, and prints and counts any warnings."""
    return (
        session_settings(sql_time_zone(time_zone))
        + f"{load_data_statement(table, _CSV_INPUT, is_tidb=is_tidb)};\n"
        + "SHOW WARNINGS;\nSELECT @@warning_count;"
    )


def _count_query(table: ExportedTable) -> str:
    """Return the query that counts a loaded table's rows and its invalid (index 0) ENUM values."""
    invalid = [
        f"COUNT(IF({quoted(column.name.text)} + 0 = 0, 1, NULL))"
        for column in data_columns(table.model)
        if column.type.kind == kinds.ENUM
    ]
    return f"SELECT COUNT(*), {' + '.join(invalid) or 0} FROM {_source(table)};"


def _source(table: ExportedTable) -> str:
    """Return the FROM clause of a query that must read all rows of a loaded table."""
    return quoted(table.name) + NO_INDEX * any(each.condition for each in table.model.indexes)


_CHANGES = {
    Risk.TYPED_JSON: "dates, times or binary values in its documents have become strings. To keep "
    "them, export with --format sql, and load the rows into TiDB with load.sh",
    Risk.INEXPRESSIBLE_JSON: "its documents had values from BLOB or VARBINARY columns, which have "
    "become strings, or text that is not UTF-8. To keep them, use bkctl restore",
    Risk.WHOLE_DOUBLE_IN_JSON: "numbers such as 10.0 in its documents have kept their value, but "
    "have become integers. To keep their type, export with --format sql",
    Risk.REPEATED_HOUR: "some times are in the hour that repeats after daylight saving time, and "
    "can be an hour off. To keep them, export without --time-zone",
    Risk.UTF8_IN_LATIN1: "the bytes are unchanged, but some are UTF-8, which this server reads as "
    "other characters than TiDB did. Read them with CONVERT(BINARY name USING utf8mb4)",
}


def _changed_values(
    table: ExportedTable, files: Sequence[BackupFile], *, is_csv: bool
) -> Iterator[str]:
    """Yield the commands of `load.sh` that report the columns whose values the load has changed."""
    names = {each.id: each.name.text for each in table.model.columns}
    for risk, column_id in sorted(load_risks.unpacked(file.content for file in files)):
        name = names[column_id]
        report = _command("differs", f"table {table.full_name}, column {name}: {_CHANGES[risk]}.")
        if risk is Risk.UTF8_IN_LATIN1:
            yield f'{{ [ "$is_tidb" = 1 ] || {report}; }}'
        elif risk is Risk.TYPED_JSON and not is_csv:
            is_typed = f"{quoted(name)} <> CAST(CONCAT({quoted(name)}) AS JSON)"
            query = f"SELECT 1 FROM {_source(table)} WHERE {is_typed} LIMIT 1;"
            yield f"{{ {_command('has_typed_json', quoted(table.database), query)} || {report}; }}"
        else:
            yield report


def _command(name: str, *arguments: str) -> str:
    return shlex.join((name, *arguments))


def load_data_statement(table: ExportedTable, path: str, *, is_tidb: bool) -> str:
    """Return the LOAD DATA LOCAL statement that loads the exported CSV file `path` into `table`."""
    columns = data_columns(table.model)
    targets, assignments = [], []
    for number, column in enumerate(columns, 1):
        name = quoted(column.name.text)
        if is_tidb and column.type.kind == kinds.BIT:
            # TiDB up to 7.5.4, and 8.1 up to 8.1.2, parse bytes that look like a bit literal, such
            # as "B" or "0b1", and store that value without a warning. A number is unambiguous.
            targets.append(f"@c{number}")
            assignments.append(f"{name} = CAST(CONV(HEX(@c{number}), 16, 10) AS UNSIGNED)")
        elif is_tidb:
            targets.append(name)
        elif _is_utf8(column):
            targets.append(f"@c{number}")
            assignments.append(f"{name} = CONVERT(@c{number} USING utf8mb4)")
        elif column.has(AUTO_INCREMENT):
            # If there is a SET clause, MariaDB keeps a 0 only if that clause assigns it.
            targets.append(f"@c{number}")
            assignments.append(f"{name} = @c{number}")
        else:
            targets.append(name)
    header_lines = CsvRows(table.name, columns).head.count(b"\n")
    return (
        f"LOAD DATA LOCAL INFILE {string_literal(path)} INTO TABLE {quoted(table.name)}\n"
        "CHARACTER SET binary FIELDS TERMINATED BY ',' ENCLOSED BY '\"' ESCAPED BY '\\\\'\n"
        f"IGNORE {header_lines} LINES ({', '.join(targets)})"
        + ("\nSET " + ", ".join(assignments) if assignments else "")
    )


def _is_utf8(column: Column) -> bool:
    is_raw = is_bytes(column) or holds_unchecked_bytes(column)
    return column.type.kind in _UTF8_KINDS and not is_raw
