//! One TLS session, without a socket. The caller supplies functions that read and write without waiting.
//!
//! rustls reads at most one record per system call. A session therefore reads up to [`READ_BYTES_MAX`] into a buffer
//! that belongs to the thread, and decrypts all of it at once. An idle session holds only rustls's 4 KiB buffer.

use std::cell::RefCell;
use std::io::{self, BufRead, IoSlice, Read, Write};

use bytes::{Buf, BufMut, BytesMut};
use rustls::pki_types::ServerName;
use rustls::server::ParsedCertificate;
use rustls::{AlertDescription, CertificateError, Connection, Error, InvalidMessage};

use super::certificate::Details;
use crate::tls::{ClientPrincipal, NODE_NAME, NotTls};

const READ_BYTES_MIN: usize = 4 << 10;
const READ_BYTES_MAX: usize = 128 << 10;
/// Maximum input between two pieces of plaintext, which must fit a handshake. Without a limit, a stream of records
/// that carry no data would keep [`Session::read`] from returning.
const OVERHEAD_BYTES_MAX: usize = 128 << 10;

thread_local! {
    static CIPHERTEXT: RefCell<Box<[u8]>> = RefCell::new(vec![0; READ_BYTES_MAX].into());
}

pub(super) fn node_name() -> ServerName<'static> {
    ServerName::try_from(NODE_NAME).expect("is a DNS name")
}

pub(crate) struct Session {
    connection: Connection,
    /// Plaintext that did not fit into the caller's buffer: at most one record and [`READ_BYTES_MIN`].
    received: BytesMut,
    /// An upper bound of the size of the partial record in rustls.
    undecrypted_bytes: usize,
    /// The peer has ended its output, with or without `close_notify`. Every protocol here frames its messages, so a
    /// truncation cannot pass for a complete one.
    has_ended: bool,
}

impl Session {
    pub(super) fn new(connection: Connection) -> Self {
        Session { connection, received: BytesMut::new(), undecrypted_bytes: 0, has_ended: false }
    }

    pub(crate) fn is_handshaking(&self) -> bool {
        self.connection.is_handshaking()
    }

    /// Returns true if [`Session::read`] has a result without reading from the socket.
    pub(crate) fn is_readable(&self) -> bool {
        self.has_ended || !self.received.is_empty()
    }

    /// Returns an upper bound of the bytes that have left the socket and that the caller has not read.
    pub(crate) fn held_bytes(&self) -> usize {
        self.received.len() + self.undecrypted_bytes
    }

    /// Reads plaintext. Both this function and `recv` return the number of bytes, which is 0 at the end of the input,
    /// and whether no more are available.
    pub(crate) fn read(
        &mut self,
        buffer: &mut impl BufMut,
        mut recv: impl FnMut(&mut [u8]) -> io::Result<(usize, bool)>,
    ) -> io::Result<(usize, bool)> {
        let room = buffer.chunk_mut().len();
        if self.is_readable() || room == 0 {
            let bytes = room.min(self.received.len());
            buffer.put_slice(&self.received[..bytes]);
            self.received.advance(bytes);
            if self.received.is_empty() {
                self.received = BytesMut::new();
            }
            return Ok((bytes, false));
        }
        loop {
            // A caller discards what a failed read has delivered, so the plaintext behind that would follow a gap.
            let (bytes, is_drained) = self.receive(buffer, room, &mut recv).inspect_err(|_| self.received.clear())?;
            if bytes > 0 || self.has_ended {
                return Ok((bytes, is_drained && !self.is_readable()));
            }
            if is_drained {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
    }

    /// Reads from the socket once during the handshake.
    pub(crate) fn read_handshake(
        &mut self,
        recv: impl FnOnce(&mut [u8]) -> io::Result<(usize, bool)>,
    ) -> io::Result<()> {
        self.receive(&mut &mut [0_u8; 0][..], 0, recv)?;
        if self.has_ended && self.is_handshaking() {
            // aiokafka sends no alert when it rejects a certificate.
            let text = "the other side closed the connection during the TLS handshake; check that it uses TLS, and \
                        that it trusts the issuing CA";
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, text));
        }
        Ok(())
    }

    /// Reads from the socket once, and puts up to `room` bytes of plaintext into `buffer`.
    fn receive(
        &mut self,
        buffer: &mut impl BufMut,
        room: usize,
        recv: impl FnOnce(&mut [u8]) -> io::Result<(usize, bool)>,
    ) -> io::Result<(usize, bool)> {
        CIPHERTEXT.with_borrow_mut(|scratch| {
            let (read, is_drained) = recv(&mut scratch[..room.clamp(READ_BYTES_MIN, READ_BYTES_MAX)])?;
            self.has_ended |= read == 0;

            let mut ciphertext = &scratch[..read];
            let mut left = room;
            while !ciphertext.is_empty() && !self.has_ended {
                let fed = self.connection.read_tls(&mut ciphertext)?;
                let state = self.connection.process_new_packets().map_err(|error| failure(&error))?;
                self.has_ended |= state.peer_has_closed();

                let decrypted = state.plaintext_bytes_to_read();
                let held = (self.undecrypted_bytes + fed).saturating_sub(decrypted);
                self.undecrypted_bytes = if decrypted > 0 { held.min(fed) } else { held };
                if self.undecrypted_bytes > OVERHEAD_BYTES_MAX {
                    let text = "the other side sent too many TLS records without data; check its TLS library";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, text));
                }

                let mut reader = self.connection.reader();
                while let Ok(chunk @ [_, ..]) = reader.fill_buf() {
                    let length = chunk.len();
                    let (now, later) = chunk.split_at(left.min(chunk.len()));
                    buffer.put_slice(now);
                    self.received.extend_from_slice(later);
                    left -= now.len();
                    reader.consume(length);
                }
            }

            // rustls shrinks its empty buffer only when it is asked to read.
            let _ = self.connection.read_tls(&mut NoInput);
            Ok((room - left, is_drained))
        })
    }

    /// Encrypts up to 64 KiB and sends what the socket accepts. Fails with `WouldBlock` while earlier bytes are unsent.
    pub(crate) fn write(&mut self, slices: &[IoSlice<'_>], socket: &mut dyn Write) -> io::Result<usize> {
        self.flush(socket)?;
        let accepted = self.connection.writer().write_vectored(slices)?;
        match self.flush(socket) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(accepted),
        }
    }

    pub(crate) fn has_unsent(&self) -> bool {
        self.connection.wants_write()
    }

    pub(crate) fn flush(&mut self, socket: &mut dyn Write) -> io::Result<()> {
        while self.has_unsent() {
            match self.connection.write_tls(socket) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Err(error) if error.kind() != io::ErrorKind::Interrupted => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    /// Queues `close_notify`, once.
    pub(crate) fn close(&mut self) {
        self.connection.send_close_notify();
    }

    /// Checks that the peer's verified certificate is that of a node, and not of a client with the same CA.
    pub(crate) fn check_peer_is_node(&self) -> io::Result<()> {
        let leaf = self.connection.peer_certificates().and_then(<[_]>::first).ok_or(Error::NoCertificatesPresented);
        let parsed = leaf.and_then(ParsedCertificate::try_from);
        parsed.and_then(|leaf| rustls::client::verify_server_name(&leaf, &node_name())).map_err(|error| failure(&error))
    }

    /// Returns the client's name in the peer's verified certificate.
    pub(crate) fn peer_name(&self, part: ClientPrincipal) -> io::Result<String> {
        let details = self.connection.peer_certificates().and_then(|chain| Details::parse(chain.first()?));
        details.ok_or("is malformed").and_then(|details| details.client_name(part)).map_err(|problem| {
            let text = format!("the certificate {problem}; issue another one, or change --client-principal");
            io::Error::new(io::ErrorKind::InvalidData, text)
        })
    }

    /// Returns when the peer's certificate expires, in milliseconds since the Unix epoch, or 0 if there is none.
    pub(crate) fn peer_expires_at_ms(&self) -> u64 {
        let details = self.connection.peer_certificates().and_then(|chain| Details::parse(chain.first()?));
        let since_epoch = details.and_then(|details| details.not_after.duration_since(std::time::UNIX_EPOCH).ok());
        since_epoch.map_or(0, |time| time.as_millis() as u64)
    }
}

struct NoInput;

impl Read for NoInput {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        Err(io::ErrorKind::WouldBlock.into())
    }
}

fn failure(error: &Error) -> io::Error {
    match error {
        Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion) => {
            io::Error::new(io::ErrorKind::InvalidData, NotTls)
        }
        _ => io::Error::new(io::ErrorKind::InvalidData, explain(error)),
    }
}

/// Describes a TLS error and its remedy.
pub(super) fn explain(error: &Error) -> String {
    use AlertDescription as Alert;
    let text = match error {
        Error::InvalidCertificate(error) => return explain_certificate(error),
        // Java and librdkafka withhold a certificate unless the server names its CA.
        Error::NoCertificatesPresented => {
            "the other side sent no certificate; configure it with one from a trusted CA, and with its key"
        }
        Error::AlertReceived(Alert::CertificateRequired) => {
            "the other side requires a client certificate; configure one and its key"
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            "the other side considers this side's certificate expired; renew it, or check both clocks"
        }
        Error::AlertReceived(
            Alert::UnknownCA
            | Alert::BadCertificate
            | Alert::CertificateUnknown
            | Alert::UnsupportedCertificate
            | Alert::DecryptError,
        ) => {
            "the other side rejected this side's certificate; check that it trusts the issuing CA, and that the \
             certificate includes the name that it connects to"
        }
        Error::PeerIncompatible(reason) => {
            return format!("the other side's TLS is incompatible ({reason:?}); use TLS 1.3, or 1.2 for a client");
        }
        _ => return format!("TLS failed: {error}"),
    };
    text.to_owned()
}

fn explain_certificate(error: &CertificateError) -> String {
    use CertificateError as Invalid;
    let text = match error {
        Invalid::Expired | Invalid::ExpiredContext { .. } => "has expired; renew it, or check the clocks",
        Invalid::NotValidYet | Invalid::NotValidYetContext { .. } => "is not valid yet; check the clocks",
        Invalid::UnknownIssuer | Invalid::BadSignature => {
            "was not issued by a trusted CA; issue it from the configured CA, or add its CA to the CA file"
        }
        Invalid::NotValidForNameContext { expected, .. } => {
            &format!("does not include the name {}; issue one that does", expected.to_str())
        }
        Invalid::InvalidPurpose | Invalid::InvalidPurposeContext { .. } => {
            "has the wrong extended key usage; a client needs clientAuth, a server serverAuth, and a node both"
        }
        _ => &format!("is invalid ({error}); issue an X.509 version 3 certificate that is not a CA's"),
    };
    format!("the certificate {text}")
}
