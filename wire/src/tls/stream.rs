//! A stream that is either clear text or TLS, and readable messages for handshake errors.

use super::Tls;
use futures::io::BufReader;
use futures::{AsyncRead, AsyncWrite};
use futures_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use narad_core::access::Principal;
use rustls::{AlertDescription as Alert, CertificateError as Bad};
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

/// rustls reads 4 KiB at a time. A buffer of two records below it saves most system calls.
const READ_BUFFER_BYTES: usize = 33 << 10;
/// The first bytes of a TLS handshake. No valid Cap'n Proto message starts with them: it would have
/// too many segments.
const HELLO: [u8; 2] = [0x16, 0x03];
const _: () = assert!(u16::from_le_bytes(HELLO) as usize >= crate::limits::MESSAGE_MAX_SEGMENTS);

/// Whether a connection's first bytes are TLS; `None` if that takes another byte.
pub fn is_hello(first: &[u8]) -> Option<bool> {
    (first != &HELLO[..1]).then(|| first.starts_with(&HELLO))
}

/// Peeks at an accepted connection, and applies [`is_hello`] to see whether it starts a TLS
/// handshake.
///
/// # Errors
/// The socket's error.
#[cfg(feature = "glommio")]
pub async fn starts_handshake(stream: &glommio::net::TcpStream) -> io::Result<bool> {
    let mut first = [0; 2];
    loop {
        let got = narad_hooks::wakers::bounded(stream.peek(&mut first)).await?;
        if got == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match is_hello(&first[..got]) {
            Some(hello) => return Ok(hello),
            None => glommio::timer::sleep(std::time::Duration::from_millis(100)).await,
        }
    }
}

/// A connection in clear text or TLS.
pub enum Stream<S> {
    /// Clear text.
    Clear(S),
    /// TLS, with the handshake completed.
    Tls(Box<TlsStream<BufReader<S>>>),
}

impl<S: AsyncRead + AsyncWrite + Unpin> Stream<S> {
    /// Performs the client's TLS handshake with a node.
    ///
    /// # Errors
    /// A readable explanation of why the handshake failed.
    pub async fn dial(tls: &Tls, stream: S) -> io::Result<Self> {
        let shaken = TlsConnector::from(tls.current().client.clone()).connect(
            super::shared_tls_server_name(),
            BufReader::with_capacity(READ_BUFFER_BYTES, stream),
        );
        let shaken = shaken.await.map_err(explain_handshake_error)?;
        Ok(Self::Tls(Box::new(shaken.into())))
    }

    /// Performs the server's TLS handshake.
    ///
    /// # Errors
    /// The handshake error and the stream. Closing the stream at once could lose the TLS alert for
    /// the client.
    pub async fn accept(tls: &Tls, stream: S) -> Result<Self, (io::Error, S)> {
        let Some(config) = tls.current().server.clone() else {
            return Err((io::Error::other("no certificate of a node"), stream));
        };
        match TlsAcceptor::from(config)
            .accept(BufReader::with_capacity(READ_BUFFER_BYTES, stream))
            .into_fallible()
            .await
        {
            Ok(shaken) => Ok(Self::Tls(Box::new(shaken.into()))),
            Err((error, stream)) => Err((explain_tls_error(error), stream.into_inner())),
        }
    }

    /// The node or user that the peer's certificate identifies; `None` without TLS.
    pub fn peer(&self) -> Option<Principal> {
        match self {
            Self::Clear(_) => None,
            Self::Tls(stream) => Some(super::peer_certificate_principal(stream.get_ref().1)),
        }
    }

    /// Whether bytes were read from the underlying stream that the TLS session has not taken yet.
    pub fn has_buffered_input(&self) -> bool {
        matches!(self, Self::Tls(stream) if !stream.get_ref().0.buffer().is_empty())
    }

    /// Continues a server's TLS session, which [`Self::into_socket_and_session`] has returned, on
    /// another stream.
    ///
    /// # Errors
    /// The stream's error.
    pub async fn resume(tls: &Tls, stream: S, session: rustls::Connection) -> io::Result<Self> {
        let no_session = || io::Error::other("no session of a node");
        let config = tls.current().server.clone().ok_or_else(no_session)?;
        let rustls::Connection::Server(session) = session else {
            return Err(no_session());
        };
        // An acceptor whose session has completed its handshake has nothing left to do.
        let stream = BufReader::with_capacity(READ_BUFFER_BYTES, stream);
        let resumed = TlsAcceptor::from(config).accept_with(stream, |new| *new = session);
        Ok(Self::Tls(Box::new(resumed.await?.into())))
    }

    /// Splits into the underlying stream and the TLS session. No input may be
    /// [buffered](Self::has_buffered_input), and no output unsent.
    pub fn into_socket_and_session(self) -> (S, Option<rustls::Connection>) {
        let stream = match self {
            Self::Clear(stream) => return (stream, None),
            Self::Tls(stream) => *stream,
        };
        match stream {
            TlsStream::Client(stream) => {
                let (below, session) = stream.into_inner();
                (below.into_inner(), Some(session.into()))
            }
            TlsStream::Server(stream) => {
                let (below, session) = stream.into_inner();
                (below.into_inner(), Some(session.into()))
            }
        }
    }

    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream),
            Self::Tls(stream) => Pin::new(stream),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Stream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Clear(stream) => Pin::new(stream).poll_read(cx, into),
            Self::Tls(stream) => Pin::new(stream).poll_read(cx, into).map(|read| match read {
                // Treat a missing TLS close_notify as a normal end: the protocols on top frame
                // their messages, and so detect truncation.
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(0),
                read => read.map_err(explain_tls_error),
            }),
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Stream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, from)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        from: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, from)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_flush(cx)
    }

    fn poll_close(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_close(cx)
    }
}

const NO_TLS: &str = "the other side does not speak TLS";
const HUNG_UP: &str = "the other side does not speak TLS, or the handshake was too slow for it";

/// A TLS error in an operator's words.
#[derive(Debug, thiserror::Error)]
#[error("{}", words(.0))]
struct Explained(rustls::Error);

/// Explains why a client's handshake has failed.
pub(crate) fn explain_handshake_error(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => io::Error::other(HUNG_UP),
        _ => explain_tls_error(error),
    }
}

pub(crate) fn explain_tls_error(error: io::Error) -> io::Error {
    let inner = error.get_ref();
    match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(tls) => io::Error::new(io::ErrorKind::ConnectionAborted, Explained(tls.clone())),
        None => error,
    }
}

/// Whether a handshake has failed because this side refuses the other's certificate.
pub(crate) fn is_certificate_refused(error: &io::Error) -> bool {
    let explained = error.get_ref().and_then(|inner| inner.downcast_ref());
    matches!(
        explained,
        Some(Explained(rustls::Error::InvalidCertificate(_)))
    )
}

/// Explains a TLS error to an operator, with its remedy where one is known.
fn words(error: &rustls::Error) -> String {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage};
    let words = match error {
        InvalidCertificate(Bad::UnknownIssuer | Bad::BadSignature) => {
            "unknown authority: its certificate is not signed by our ca.crt"
        }
        InvalidCertificate(Bad::Expired | Bad::ExpiredContext { .. }) => {
            "its certificate has expired; renew it with narad cert"
        }
        InvalidCertificate(Bad::NotValidYet | Bad::NotValidYetContext { .. }) => {
            "its certificate is not valid yet; compare the clocks"
        }
        InvalidCertificate(Bad::NotValidForName | Bad::NotValidForNameContext { .. }) => {
            "wrong name: its certificate is not that of a node"
        }
        InvalidCertificate(why @ (Bad::InvalidPurpose | Bad::InvalidPurposeContext { .. })) => {
            return format!("wrong name: its certificate is not for this purpose: {why}");
        }
        AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            "unknown authority: our certificate is not signed by its ca.crt"
        }
        AlertReceived(Alert::CertificateExpired) => {
            "our certificate has expired or is not valid yet; renew it with narad cert, or compare the clocks"
        }
        AlertReceived(Alert::UnsupportedCertificate) => {
            "the extended key usage of our certificate, or of an intermediate, lacks clientAuth"
        }
        AlertReceived(Alert::CertificateUnknown | Alert::BadCertificate) => {
            "the other side refuses our certificate; check its names, extensions and name constraints"
        }
        InvalidMessage(_) => NO_TLS,
        other => return format!("TLS: {other}"),
    };
    words.into()
}
