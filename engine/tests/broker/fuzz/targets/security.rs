//! Targets for SASL, TLS and certificates.

use std::io::{self, ErrorKind, IoSlice};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use walrus_security::access::Access;
use walrus_security::sasl::{Logins, Mechanism};
use walrus_security::tls::{ClientPrincipal, Tls, TlsPaths};
use walrus_security::{Password, Scram, Stream, certificate_subject};
use walrus_testkit::secure::{ADMIN_PASSWORD, SecurityFiles};

use super::allocation::within;
use super::{Target, runtime};

fn logins() -> (Runtime, Logins, Access) {
    (runtime(), Logins::new(&Password::new(ADMIN_PASSWORD)).expect("a valid password"), Access::default())
}

/// Handles the input as a PLAIN message.
pub fn plain() -> Target {
    let (runtime, logins, access) = logins();
    Box::new(move |input| {
        let mut server = logins.start(Mechanism::Plain);
        let step = within((64 << 10) + 64 * input.len(), || runtime.block_on(server.step(input, &access)));
        let is_right = ["", "admin"].iter().any(|id| input == format!("{id}\0admin\0{ADMIN_PASSWORD}").as_bytes());
        assert_eq!(step.is_ok_and(|step| step.principal.is_some()), is_right, "only the password logs in");
        is_right
    })
}

/// Handles each line of the input as a SCRAM message, with the server's nonce in place of every `$`. No input can log
/// in, because the nonce is random.
pub fn scram() -> Target {
    let (runtime, logins, access) = logins();
    Box::new(move |input| {
        let mut nonce = Vec::new();
        for scram in Scram::ALL {
            let mut server = logins.start(Mechanism::Scram(scram));
            for line in input.split(|byte| *byte == b'\n').take(3) {
                let message = line.split(|byte| *byte == b'$').collect::<Vec<_>>().join(&nonce[..]);
                let step = within((64 << 10) + 64 * message.len(), || runtime.block_on(server.step(&message, &access)));
                let Ok(step) = step else { continue };
                assert_eq!(step.principal, None, "logged in without the password");
                let challenge = step.reply.strip_prefix(b"r=").expect("a challenge begins with the nonce");
                nonce = challenge.iter().copied().take_while(|byte| *byte != b',').take(256).collect();
            }
        }
        !nonce.is_empty()
    })
}

/// Reads the subject of a certificate. No value may pass for further attributes, because ACLs name subjects.
pub fn certificate(input: &[u8]) -> bool {
    let Some(subject) = within((64 << 10) + 256 * input.len(), || certificate_subject(input)) else { return false };
    assert!(!subject.contains('\0'), "{subject:?}");
    let unescaped = ["\\\\", "\\,", "\\+", "\\="].iter().fold(subject.clone(), |text, pair| text.replace(pair, "_"));
    let is_attribute = |part: &str| part.matches('=').count() == 1;
    assert!(subject.is_empty() || unescaped.split([',', '+']).all(is_attribute), "{subject:?}");
    true
}

fn node_tls() -> Tls {
    let files = SecurityFiles::generate();
    let paths = TlsPaths { dir: files.node_dir(1, "127.0.0.1"), listener: None, client_ca: Some(files.ca_file()) };
    Tls::load(paths).expect("the files are valid")
}

/// Runs `work` on the two ends of a new connection, all on this thread.
fn with_sockets<T>(work: impl AsyncFnOnce(TcpStream, TcpStream) -> io::Result<T>) -> T {
    let connected = async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let near = TcpStream::connect(listener.local_addr()?).await?;
        work(near, listener.accept().await?.0).await
    };
    Builder::new_current_thread().enable_all().build().expect("a runtime").block_on(connected).expect("no I/O fails")
}

/// Sends the input as a client's side of a handshake. The first byte selects the kind of port. No input can complete
/// the handshake, because the server's key share is random.
pub fn tls_handshake() -> Target {
    let tls = node_tls();
    Box::new(move |input| {
        let Some((port, bytes)) = input.split_first() else { return false };
        let handshake = async |mut near: TcpStream, far| {
            near.write_all(bytes).await?;
            near.shutdown().await?;
            let accepted = match port % 3 {
                0 => tls.accept_client(far).await,
                1 => tls.accept_certified_client(far, ClientPrincipal::Subject).await.map(|(stream, _)| stream),
                _ => tls.accept_peer(far).await,
            };
            assert!(accepted.is_err(), "the handshake is complete");
            // A handshake record, as opposed to an alert.
            Ok(near.read_u8().await.is_ok_and(|kind| kind == 0x16))
        };
        within(1 << 20, || with_sockets(handshake))
    })
}

/// Runs the input as a script on an established connection: each step is an operation and a 16-bit size. The reader
/// must get exactly the accepted bytes, or a prefix of them if the script has injected bytes below TLS.
pub fn tls_stream() -> Target {
    let tls = node_tls();
    let data: Vec<u8> = (0..(64 << 10) + 256).map(|at| (at % 251) as u8).collect();
    Box::new(move |input| {
        with_sockets(async |near, far| {
            // Makes the socket fill up early, so that bytes stay behind in the session.
            socket2::SockRef::from(&near).set_send_buffer_size(64 << 10)?;
            let (mut writer, mut reader) = tokio::try_join!(tls.connect_peer(near), tls.accept_peer(far))?;
            let (mut sent, mut received, mut is_tampered) = (Vec::new(), Vec::new(), false);
            for (at, &[operation, high, low]) in input.as_chunks::<3>().0.iter().take(32).enumerate() {
                let size = usize::from(u16::from_be_bytes([high, low])).max(1);
                match operation % 8 {
                    0..=2 => {
                        let bytes = &data[sent.len() % 251..][..size];
                        let (first, second) = bytes.split_at(size.min(usize::from(operation)));
                        let written = writer.try_write_vectored(&[IoSlice::new(first), IoSlice::new(second)]);
                        sent.extend_from_slice(&bytes[..written.unwrap_or(0)]);
                    }
                    3 | 4 => drop(read(&reader, size, &mut received)),
                    5 => assert!(writer.try_flush().is_err() || !writer.has_unsent(), "a flush has left bytes behind"),
                    6 => reader = reader.detach()?.attach()?,
                    _ => is_tampered |= writer.socket().try_write(&input[3 * at + 1..]).is_ok(),
                }
                // Lets the runtime update the readiness of the sockets.
                tokio::task::yield_now().await;
            }
            let drain = async {
                while reader.readable().await.is_ok() {
                    match read(&reader, 20_000, &mut received) {
                        Ok(0) => break,
                        Err(error) if error.kind() != ErrorKind::WouldBlock => break,
                        _ => {}
                    }
                }
                drop(reader);
            };
            let _ = tokio::join!(writer.shutdown(), drain);
            assert!(sent.starts_with(&received), "the reader got bytes that were not sent");
            assert!(is_tampered || received.len() == sent.len(), "bytes were lost");
            Ok(!received.is_empty())
        })
    })
}

fn read(stream: &Stream, room: usize, received: &mut Vec<u8>) -> io::Result<usize> {
    let mut buffer = vec![0; room];
    let bytes = stream.try_read(&mut buffer)?;
    received.extend_from_slice(&buffer[..bytes]);
    Ok(bytes)
}
