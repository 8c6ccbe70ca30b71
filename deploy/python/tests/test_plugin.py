pytest_plugins = ["pytester"]


def test_only_the_session_broker_keeps_topics(pytester):
    pytester.makepyfile("""
        def test_first(walrus, walrus_session):
            walrus.create_topic("orders")
            walrus_session.create_topic("orders")

        def test_second(walrus, walrus_session):
            assert "orders" not in walrus.cli("topic", "list")
            assert "orders" in walrus_session.cli("topic", "list")
    """)
    pytester.runpytest_subprocess("-Werror").assert_outcomes(passed=2)


def test_a_marker_replaces_the_configured_flags(pytester):
    pytester.makeini("[pytest]\nwalrus_flags = --disable-admin")
    pytester.makepyfile("""
        import pytest

        def test_configured(walrus, walrus_session):
            assert walrus.console_url is None and walrus_session.console_url is None

        @pytest.mark.walrus("--client-advertise-host=localhost")
        def test_marked(walrus):
            assert walrus.console_url and walrus.bootstrap_servers.startswith("localhost:")
    """)
    pytester.runpytest_subprocess("--strict-markers").assert_outcomes(passed=2)


def test_a_marker_that_would_have_no_effect_is_an_error(pytester):
    pytester.makepyfile("""
        import pytest

        @pytest.mark.walrus(partitions=3)
        def test_keyword(walrus): ...

        @pytest.mark.walrus("--kafka-partitions=3")
        def test_shared(walrus_session): ...
    """)
    result = pytester.runpytest_subprocess()
    result.assert_outcomes(errors=2)
    result.stdout.fnmatch_lines(["*takes only flags*", "*cannot change walrus_session*"])


def test_the_report_of_a_failure_has_the_log(pytester):
    pytester.makepyfile("""
        import pytest

        @pytest.mark.walrus("--log=info")
        def test_fails(walrus):
            walrus.stop()  # Flushes the log.
            assert False
    """)
    pytester.runpytest_subprocess().stdout.fnmatch_lines(["*Captured log of walrus*", "*INFO*ready*"])
