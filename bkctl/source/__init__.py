"""Read stores or a backup chain as of a timestamp, for every command that consumes their data.

A command needs these modules:

    model       the request, and the values that the steps pass on
    workers     starts the worker processes
    stores      opens stores, and plans their key ranges; `chain` does that for backups
    interface   scans a plan
    consumer    receives the records in the workers, unless they become a backup
    results     the files and failures of a scan

The other modules at this level are optional steps, such as `gc_check` and `checkpoints`. Import
contracts keep `plan`, `scan`, `replicas`, `schema_lookup`, `dispatch` and `worker` private.
"""
