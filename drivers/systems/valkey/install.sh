# Debian has it from 13 on, in an older version.
conda_forge valkey-server || apt_get valkey-server
