//! The HTTP client of the URL resolver.
//!
//! It speaks HTTP/1.0, so a response is not chunked and ends with its connection at the latest.

use std::io;
use std::net::SocketAddr;

use data_encoding::BASE64;
use ringmesh_config::RouteUrl;
use ringmesh_transport::tls::TlsConnector;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// The largest JWT, plus HTTP headers.
const RESPONSE_BYTES_MAX: usize = (1 << 20) + (64 << 10);
const HEADERS_MAX: usize = 64;

/// Gets `<url><account>`, by TLS if there is a connector. The caller sets the timeout.
///
/// # Errors
/// The server is unreachable, or its status is not 200.
pub(super) async fn get(
    url: &RouteUrl,
    account: &str,
    tls: Option<&TlsConnector>,
) -> io::Result<String> {
    let found = tokio::net::lookup_host((url.host.as_str(), url.port)).await?;
    let stream = TcpStream::connect(&found.collect::<Vec<SocketAddr>>()[..]).await?;
    let request = encode_request(url, account);
    let Some(tls) = tls else { return exchange(stream, &request).await };
    let name = ServerName::try_from(url.host.clone()).map_err(io::Error::other)?;
    let stream = tokio_rustls::TlsConnector::from(tls.config()).connect(name, stream).await?;
    exchange(stream, &request).await
}

fn encode_request(url: &RouteUrl, account: &str) -> String {
    let login = url.user.as_ref().map_or_else(String::new, |user| {
        let pair = format!("{user}:{}", url.password.as_deref().unwrap_or_default());
        format!("Authorization: Basic {}\r\n", BASE64.encode(pair.as_bytes()))
    });
    format!("GET {}{account} HTTP/1.0\r\nHost: {}\r\n{login}\r\n", url.path, url.address())
}

async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> io::Result<String> {
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    while response.len() < RESPONSE_BYTES_MAX {
        let has_ended = match stream.read_buf(&mut response).await {
            // Many servers omit TLS's `close_notify`. The signature of a JWT reveals truncation.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => true,
            read => read? == 0,
        };
        if let Some(body) = parse_response(&response, has_ended)? {
            return Ok(String::from_utf8_lossy(body).into_owned());
        }
    }
    Err(io::Error::other("the response is too large"))
}

/// The body of a successful response; `None` if more is to come.
fn parse_response(bytes: &[u8], has_ended: bool) -> io::Result<Option<&[u8]>> {
    let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut response = httparse::Response::new(&mut headers);
    let httparse::Status::Complete(start) = response.parse(bytes).map_err(io::Error::other)? else {
        return if has_ended { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(None) };
    };
    if let Some(code) = response.code.filter(|code| *code != 200) {
        return Err(io::Error::other(format!("{code} {}", response.reason.unwrap_or_default())));
    }
    let length =
        response.headers.iter().find(|header| header.name.eq_ignore_ascii_case("content-length"));
    let length =
        length.and_then(|header| std::str::from_utf8(header.value).ok()?.trim().parse().ok());
    let body = &bytes[start..];
    Ok(length.and_then(|length: usize| body.get(..length)).or_else(|| has_ended.then_some(body)))
}
