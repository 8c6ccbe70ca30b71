# Shortens the build of librdkafka, whose build script has no options for this. `.cargo/config.toml` makes `make` read
# this file first. Everything that touches a record keeps librdkafka's own flags.

# Skip the C++ wrapper.
override LIBSUBDIRS = src

# The mock broker, transactions and telemetry are never used; the rest runs only before or after a measurement.
rdkafka_mock.o rdkafka_mock_%.o rdkafka_txnmgr.o rdkafka_telemetry_%.o rdunittest.o cJSON.o: CFLAGS += -O0
rdkafka_admin.o rdkafka_%_assignor.o: CFLAGS += -O0

# Used only with a `compression.level` of 3 or more.
lz4hc.o: override CFLAGS += -O1
