//! `walrus-cli` against a broker that has only the Kafka protocol.

use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};

use kafka_protocol::messages::api_versions_response::ApiVersion;
use kafka_protocol::messages::{ApiKey, ApiVersionsResponse, MetadataResponse};
use kafka_protocol::protocol::{Encodable, StrBytes};

use crate::cli::{Run, command};

/// Kafka's default `socket.request.max.bytes`.
const REQUEST_BYTES_MAX: usize = 100 << 20;
const METADATA_VERSION: i16 = 4;

/// Frames requests as Kafka does, and answers `ApiVersions` and `Metadata`.
fn serve(mut stream: TcpStream) -> io::Result<()> {
    loop {
        let mut prefix = [0; 4];
        stream.read_exact(&mut prefix)?;
        let request_bytes = u32::from_be_bytes(prefix) as usize;
        if request_bytes > REQUEST_BYTES_MAX {
            return Ok(());
        }
        let mut request = vec![0; request_bytes];
        stream.read_exact(&mut request)?;
        // The header of a response is the request's correlation id.
        let mut response = request[4..8].to_vec();
        let encoded = if request[1] == ApiKey::Metadata as u8 {
            let cluster_id = StrBytes::from_static_str("5L6g3nShT-eMCtK--X86sw");
            MetadataResponse::default().with_cluster_id(Some(cluster_id)).encode(&mut response, METADATA_VERSION)
        } else {
            let api = ApiVersion::default().with_api_key(ApiKey::Metadata as i16).with_max_version(METADATA_VERSION);
            ApiVersionsResponse::default().with_api_keys(vec![api]).encode(&mut response, 0)
        };
        encoded.expect("a valid response");
        stream.write_all(&[&(response.len() as u32).to_be_bytes()[..], &response].concat())?;
    }
}

#[test]
fn a_command_that_needs_walrus_says_that_the_broker_is_kafka() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let addr = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve(stream));
        }
    });
    for line in ["ping", "group list", "cluster status", "topic delete t", "put t x"] {
        let run = Run::of(command(&addr, &line.split(' ').collect::<Vec<_>>()).output().expect("it runs"));
        assert!(run.code == 1 && run.stderr.contains("not Walrus"), "{line}: {}", run.stderr);
    }
}
