"""Store backups in Google Cloud Storage."""

import warnings

# On an old Python, Google's libraries warn at each import, which cron would mail every night.
warnings.filterwarnings("ignore", category=FutureWarning, module=r"google\.")
