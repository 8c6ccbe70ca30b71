#!/bin/sh
# The image `kafka` has this file under the name of each script of apache/kafka that walrus-cli replaces.
exec /usr/local/bin/walrus-cli kafka-image "${0##*/}" "$@"
