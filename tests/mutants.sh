#!/bin/sh
# Test a random sample of mutants, and print those that no test catches: tests/mutants.sh COUNT [REGEX]
# `make mutants` runs this script. pyproject.toml lists the modules and their tests.
set -eu

# only MODULE FUNCTIONS: of this module, keep the functions that check, write, publish or delete data.
only() { awk "!/^bkctl\\.$1\\./ || /(\\.x_|ǁ)($2)__mutmut/"; }

rm -rf mutants
mutmut run 'bkctl.mvcc.scan.lock_bypass.x_is_pushed_past__mutmut_1' >/dev/null  # writes all mutants
mutmut results --all true | sed 's/^ *//; s/:.*//' |
    only repository.backup_dir.directory \
        'claim|publish|publish_copy|_retain_files|_auxiliary_files|_check_files|remove_unnamed|delete|_mark_deleted' |
    only backup.pipeline 'scan_ranges|run_plan|_scan_again_as_partial|_as_partial|publish' |
    only maintain.copy.backup 'run|_claim_or_resume|_copy_.*|_is_already_copied|copy_file|_save' |
    only maintain.merge.merge 'merge|_claim_or_resume|_chain_hash|_meta' |
    only restore.cluster.checks.preflight 'check_empty|check_clock' |
    only restore.cluster.verify 'split_at_file_boundaries|run|_totals_from_backupmeta' |
    only restore.directory.target_dir 'check_target|publish' |
    only storage.durable 'make_directories|remove_files|write_temporary|move_into|copy_into|rename' |
    only storage.local 'write|_create.*|exchange|save_files?|_sync|delete_all|os_failure' |
    grep -E "${2:-.}" >mutants/all
shuf -n "$1" mutants/all | sort >mutants/sample
xargs mutmut run <mutants/sample >/dev/null

mutmut results | sed -n 's/^ *\(.*\): \(survived\|no tests\|timeout\)$/\1/p' | grep -Fxf mutants/sample >mutants/survivors || true
xargs -r -n 1 mutmut show <mutants/survivors
echo "$(wc -l <mutants/survivors) of $(wc -l <mutants/sample) mutants survived or timed out."
