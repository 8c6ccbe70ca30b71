//! A schema registry that answers with what a test has put there.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};

/// Listens on loopback until the process ends.
pub struct FakeRegistry {
    address: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The status and the body, by path without the query.
    responses: HashMap<String, (u16, String)>,
    /// The lines of each request so far.
    requests: Vec<Vec<String>>,
    /// If set, connections are kept here without a response.
    stalled: Option<Vec<TcpStream>>,
}

impl FakeRegistry {
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let registry = FakeRegistry { address: listener.local_addr().expect("an address"), state: Arc::default() };
        let state = Arc::clone(&registry.state);
        std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| serve(stream, &state)));
        registry
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Registers a schema as version 1 of `subject`. Each reference is the name and the subject of another one.
    pub fn add(&self, id: u32, subject: &str, kind: &str, schema: &str, references: &[&str]) {
        let references: Value =
            references.iter().map(|it| json!({ "name": it, "subject": it, "version": 1 })).collect();
        let body = json!({ "schemaType": kind, "schema": schema, "references": references }).to_string();
        self.answer(&format!("/schemas/ids/{id}"), 200, &body);
        self.answer(&format!("/subjects/{}/versions/1", subject.replace('/', "%2F")), 200, &body);
        self.answer(&format!("/schemas/ids/{id}/versions"), 200, &json!([{ "subject": subject }]).to_string());
    }

    pub fn answer(&self, path: &str, status: u16, body: &str) {
        self.state.lock().responses.insert(path.to_owned(), (status, body.to_owned()));
    }

    /// Makes it accept connections and never answer, or answer again.
    pub fn stall(&self, stalls: bool) {
        self.state.lock().stalled = stalls.then(Vec::new);
    }

    /// Returns the lines of each request so far.
    pub fn requests(&self) -> Vec<Vec<String>> {
        self.state.lock().requests.clone()
    }
}

fn serve(mut stream: TcpStream, state: &Mutex<State>) {
    let lines: Vec<_> = BufReader::new(&stream).lines().map_while(Result::ok).take_while(|it| !it.is_empty()).collect();
    let path = lines.first().and_then(|line| line.split([' ', '?']).nth(1)).unwrap_or_default().to_owned();
    let mut state = state.lock();
    state.requests.push(lines);
    if let Some(stalled) = &mut state.stalled {
        return stalled.push(stream);
    }
    let (status, body) = state.responses.get(&path).cloned().unwrap_or((404, "{}".into()));
    drop(state);
    // The client may have given up.
    let _ = stream.write_all(format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n\r\n{body}", body.len()).as_bytes());
}

/// Puts a schema's id in front of `data`.
pub fn framed(id: u32, data: &[u8]) -> Vec<u8> {
    [&[0][..], &id.to_be_bytes(), data].concat()
}

/// An Avro record with the field `item`. Its data is one [`avro_string`].
pub const ORDER: &str = r#"{"type": "record", "name": "Order", "fields": [{"name": "item", "type": "string"}]}"#;

/// Encodes a string of fewer than 64 bytes.
pub fn avro_string(text: &str) -> Vec<u8> {
    assert!(text.len() < 64);
    [&[2 * text.len() as u8], text.as_bytes()].concat()
}
