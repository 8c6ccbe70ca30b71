# Shortens the build of librdkafka, whose build script has no options for this. `.cargo/config.toml` makes `make` read
# this file first. Everything that touches a record keeps librdkafka's own flags.

# The mock broker, the unit tests, share groups and telemetry are never used.
rdkafka_mock.o rdkafka_mock_%.o rdunittest.o rdunittest_%.o: CFLAGS += -O0
rdkafka_share_%.o rdkafka_telemetry_%.o cJSON.o: CFLAGS += -O0

# These run only before or after a measurement.
rdkafka_admin.o rdkafka_%_assignor.o: CFLAGS += -O0

# Used only with a `compression.level` of 3 or more.
lz4hc.o: override CFLAGS += -O1
