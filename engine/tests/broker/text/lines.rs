//! Line mode, in which requests and replies end with a newline.

use std::io::{BufRead, BufReader, Read};
use std::net::Shutdown;

use crate::support::TestBroker;

/// Sends `input` as `nc -N` would, and returns all output.
pub(super) fn pipe(broker: &TestBroker, input: impl AsRef<[u8]>) -> String {
    let mut client = broker.client();
    client.send_bytes(input.as_ref());
    client.stream.shutdown(Shutdown::Write).expect("half closes");
    let mut output = String::new();
    client.stream.read_to_string(&mut output).expect("the replies are UTF-8");
    output
}

#[test]
fn each_line_gets_a_line_in_order() {
    let broker = TestBroker::start();
    let input = "\nREGISTER t\r\nPUT t a b\r\n\r\nPUT t {\"é\":\"\\n\"}\nPING\nGET t\nFETCH t 0 9\nGET t\nGET t\n";
    let json = r#"{"é":"\\n"}"#;
    assert_eq!(pipe(&broker, input), format!("OK\nOK\nOK\nOK\nOK a b\nOK 2 2\na b\n{json}\nOK {json}\nEMPTY\n"));
    let state = pipe(&broker, "STATE t\n");
    assert_eq!(state.lines().count(), 1);
    serde_json::from_str::<serde_json::Value>(&state).expect("is JSON");
}

#[test]
fn a_person_can_type_slowly_and_make_mistakes() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    let mut replies = BufReader::new(client.stream.try_clone().expect("a second handle")).lines();
    for (typed, reply) in [
        ("help\n", "ERR BadRequest"),
        ("GET t\n", "ERR UnknownTopic"),
        ("APPEND t\n", "ERR BadRequest"),
        ("PING\r\n", "OK"),
    ] {
        for byte in typed.bytes() {
            client.send_bytes(&[byte]);
            // A round trip on another connection gives the broker time to read this byte separately.
            broker.client().call("PING");
        }
        assert!(replies.next().expect("a line").expect("is read").starts_with(reply), "{typed}");
    }
}

#[test]
fn a_record_cannot_break_its_line_or_control_the_terminal() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    client.call(b"PUT t a\nOK\r\x1b[2J\xff\xc2\x9b");
    let large = "€\n".repeat(100_000);
    client.call(format!("PUT t {large}"));
    let (small, large) = (r"a\nOK\r\x1b[2J\xff\xc2\x9b", large.replace('\n', r"\n"));
    let expected = format!("OK {small}\nOK {large}\nOK 2 1\n{large}\nOK\n");
    assert!(pipe(&broker, "GET t\nGET t\nFETCH t 1 1\nPING\n") == expected);
}

#[test]
fn a_line_that_is_too_long_or_unfinished_stores_nothing() {
    let broker = TestBroker::start_with(|config| config.budgets.read_buffer_bytes = 4096);
    broker.client().call("REGISTER t");
    let longest = format!("PUT t {}", "x".repeat((64 << 10) - 6));
    let output = pipe(&broker, format!("{longest}\r\n{longest}x\nPUT t later\n"));
    assert!(output.starts_with("OK\nERR FrameTooLarge") && output.lines().count() == 2, "{output}");
    assert!(pipe(&broker, longest.repeat(2)).starts_with("ERR FrameTooLarge"));
    assert!(pipe(&broker, "PUT t cut").starts_with("ERR BadRequest the last line"));
    assert_eq!(broker.client().fetch_all("t", 0).len(), 1);
}

#[test]
fn the_body_of_an_http_request_is_never_executed() {
    let broker = TestBroker::start();
    broker.client().call("REGISTER t");
    let long = format!("POST /{}", "x".repeat(100_000));
    for start in ["POST /", "PUT /t", "GET /t", "DELETE /t", "OPTIONS *", &long] {
        let output = pipe(&broker, format!("{start} HTTP/1.1\r\nHost: localhost\r\n\r\n\nPUT t attack\nDELETE t\n"));
        assert!(output.starts_with("ERR ") && output.lines().count() == 1, "{output}");
    }
    assert_eq!(pipe(&broker, "PUT t GET / HTTP/1.1\nGET t\n"), "OK\nOK GET / HTTP/1.1\n", "a payload is not a request");
}

#[test]
fn a_backslash_cannot_be_taken_for_an_escape() {
    let broker = TestBroker::start();
    let mut client = broker.client();
    client.call("REGISTER t");
    client.call("PUT t a\nb");
    assert_eq!(pipe(&broker, "PUT t a\\nb\n"), "OK\n");
    assert_eq!(client.fetch_all("t", 1), [(1, br"a\nb".to_vec())], "a request is taken literally");
    let expected = [r"OK a\nb", r"OK a\\nb", "OK 2 2", r"a\nb", r"a\\nb"];
    assert_eq!(pipe(&broker, "GET t\nGET t\nFETCH t 0 2\n").lines().collect::<Vec<_>>(), expected);
}
