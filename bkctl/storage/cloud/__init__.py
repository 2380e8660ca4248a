"""Provide the code that the S3, Google Cloud Storage and Azure backends share."""
