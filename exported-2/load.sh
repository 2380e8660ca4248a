#!/usr/bin/env bash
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

offsets=(+00:00 -01:00 +01:00 -02:00 +02:00 -03:00 +03:00 -04:00 +04:00 -05:00 +05:00 -06:00 +06:00 -07:00 +07:00 -08:00 +08:00 -09:00 +09:00 -10:00 +10:00 -11:00 +11:00 -12:00 +12:00 +13:00 +14:00 -00:30 +00:30 -01:30 +01:30 -02:30 +02:30 -03:30 +03:30 -04:30 +04:30 -05:30 +05:30 -06:30 +06:30 -07:30 +07:30 -08:30 +08:30 -09:30 +09:30 -10:30 +10:30 -11:30 +11:30 +12:30 +13:30 +00:15 -00:45 +01:15 -01:45 +02:15 -02:45 +03:15 -03:45 +04:15 -04:45 +05:15 -05:45 +06:15 -06:45 +07:15 -07:45 +08:15 -08:45 +09:15 -09:45 +10:15 -10:45 +11:15 -11:45 +12:15 +13:15 -00:15 +00:45 -01:15 +01:45 -02:15 +02:45 -03:15 +03:45 -04:15 +04:45 -05:15 +05:45 -06:15 +06:45 -07:15 +07:45 -08:15 +08:45 -09:15 +09:45 -10:15 +10:45 -11:15 +11:45 +12:45 +13:45)
is_tidb=$(echo 'SELECT /*!99999 1 + */ 0' | sql '') ||
  fail 'cannot connect to the server; check the client and its options' || exit 1
expect '[01]' "$is_tidb" || fail 'nothing was loaded; see the error above' || exit 1

create '' 'a database or policy' shop-schema-create.sql
wanted shop.t &&
  create '`shop`' shop.t shop.t-schema.sql &&
  check_files 56d7539d5024ece96c639219b25a6acfe5ef1c0dc4fe1dc199ff61ab306653b0:shop.t.0000000000000.csv &&
  load '`shop`' shop.t 2 'SELECT COUNT(*), 0 FROM `t`;' '/*!40101 SET NAMES utf8mb4*/;
/*!40014 SET FOREIGN_KEY_CHECKS=0*/;
/*!40101 SET SQL_MODE='"'"'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES'"'"'*/;
/*!40103 SET TIME_ZONE='"'"'+00:00'"'"'*/;
/*!40101 SET AUTOCOMMIT=1*/;
/*!99999 SET allow_auto_random_explicit_insert = 1, tidb_skip_utf8_check = 1, tidb_skip_ascii_check = 1 */;
LOAD DATA LOCAL INFILE '"'"'/dev/fd/3'"'"' INTO TABLE `t`
CHARACTER SET binary FIELDS TERMINATED BY '"'"','"'"' ENCLOSED BY '"'"'"'"'"' ESCAPED BY '"'"'\\'"'"'
IGNORE 1 LINES (@c1, @c2)
SET `id` = @c1, `v` = CONVERT(@c2 USING utf8mb4);
SHOW WARNINGS;
SELECT @@warning_count;' '/*!40101 SET NAMES utf8mb4*/;
/*!40014 SET FOREIGN_KEY_CHECKS=0*/;
/*!40101 SET SQL_MODE='"'"'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES'"'"'*/;
/*!40103 SET TIME_ZONE='"'"'+00:00'"'"'*/;
/*!40101 SET AUTOCOMMIT=1*/;
/*!99999 SET allow_auto_random_explicit_insert = 1, tidb_skip_utf8_check = 1, tidb_skip_ascii_check = 1 */;
LOAD DATA LOCAL INFILE '"'"'/dev/fd/3'"'"' INTO TABLE `t`
CHARACTER SET binary FIELDS TERMINATED BY '"'"','"'"' ENCLOSED BY '"'"'"'"'"' ESCAPED BY '"'"'\\'"'"'
IGNORE 1 LINES (`id`, `v`);
SHOW WARNINGS;
SELECT @@warning_count;' '' shop.t.0000000000000.csv &&
  finished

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
