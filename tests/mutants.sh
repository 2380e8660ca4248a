#!/bin/sh
# Test a random sample of mutants, and print those that no test catches: tests/mutants.sh COUNT
# `make mutants` runs this script. pyproject.toml lists the modules and their tests.
set -eu

# Of the backup directory's code, only these functions publish or delete a backup.
publishing='claim|publish|publish_copy|_retain_files|_auxiliary_files|_check_files|remove_unnamed|delete|_mark_deleted'

rm -rf mutants
mutmut run 'bkctl.mvcc.scan.lock_bypass.x_is_pushed_past__mutmut_1' >/dev/null  # writes all mutants
mutmut results --all true | sed 's/^ *//; s/:.*//' |
    awk "!/backup_dir\\.directory/ || /ǁ($publishing)__mutmut/" | shuf -n "$1" | sort >mutants/sample
xargs mutmut run <mutants/sample >/dev/null

mutmut results | sed -n 's/^ *\(.*\): \(survived\|no tests\)$/\1/p' | grep -Fxf mutants/sample >mutants/survivors || true
xargs -r -n 1 mutmut show <mutants/survivors
echo "$(wc -l <mutants/survivors) of $(wc -l <mutants/sample) mutants survived."
