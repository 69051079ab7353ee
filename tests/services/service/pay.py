"""Sends a POST with urllib3's retries, and prints the body: pay.py URL ['Name: value']..."""

import sys

from urllib3 import PoolManager, Retry

url, *headers = sys.argv[1:]
retries = Retry(total=8, backoff_factor=1, status_forcelist=[409, 500, 502, 503], allowed_methods=None)
response = PoolManager().request(
    "POST", url, headers=dict(header.split(": ") for header in headers), retries=retries
)
sys.stdout.buffer.write(response.data)
