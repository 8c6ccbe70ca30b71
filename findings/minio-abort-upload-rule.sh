#!/usr/bin/env bash
# MinIO rejects S3's lifecycle rule for unfinished multipart uploads, and drops it silently if the rule has another action.
#
# Systems that upload log segments in parts recommend this rule, because a killed uploader leaves parts behind. Alone, it
# gets the status 400. Beside an expiration it is accepted, but is missing when the configuration is read back.
#
# Seen with MinIO RELEASE.2025-01-20 from conda-forge: "alone: 400", and "combined: 200, kept: False".
# Needs: micromamba and Python. Fails when the behaviour has changed.
set -euo pipefail
dir=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server" && wait "$server"; } 2> /dev/null || true; rm -rf "$dir"' EXIT
micromamba create -q -y -p "$dir/env" -c conda-forge minio-server=2025.01.20.14.49.07 > /dev/null
python3 -m pip install -q --target "$dir/python" boto3==1.43.11 2> "$dir/pip.log"

address=127.0.0.1:$((20000 + RANDOM % 10000))
export AWS_ACCESS_KEY_ID=example-key AWS_SECRET_ACCESS_KEY=example-secret
MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_BROWSER=off \
    "$dir/env/bin/minio" server --address "$address" --certs-dir "$dir/certs" "$dir/data" > "$dir/log" 2>&1 &
server=$!

seen=$(PYTHONPATH=$dir/python python3 - "$address" <<'PYTHON'
import sys

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

# The retries also wait for the server to start.
store = boto3.client("s3", "us-east-1", endpoint_url=f"http://{sys.argv[1]}", config=Config(proxies={}, retries={"max_attempts": 10}))
store.create_bucket(Bucket="segments")


def put(**actions):
    rule = {"ID": "rule", "Status": "Enabled", "Filter": {"Prefix": ""}, "AbortIncompleteMultipartUpload": {"DaysAfterInitiation": 1}}
    try:
        response = store.put_bucket_lifecycle_configuration(Bucket="segments", LifecycleConfiguration={"Rules": [rule | actions]})
    except ClientError as error:
        response = error.response
    return response["ResponseMetadata"]["HTTPStatusCode"]


alone, combined = put(), put(NoncurrentVersionExpiration={"NoncurrentDays": 7})
[stored] = store.get_bucket_lifecycle_configuration(Bucket="segments")["Rules"]
print(f"alone: {alone}; combined: {combined}, kept: {'AbortIncompleteMultipartUpload' in stored}")
PYTHON
)
echo "$seen"
[ "$seen" = "alone: 400; combined: 200, kept: False" ] || { echo "changed"; exit 1; }
