//! A model that predicts the server's responses from CONNECT state alone.

use ringmesh_proto::client::{ClientOp, ParseError, PublishLimits, Step, next, payload_end};
use ringmesh_proto::connect::Connect;

/// The expected outcome of a stream.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Prediction {
    /// The number of PONGs.
    pub pongs: usize,
    /// The server closes the connection.
    pub closes: bool,
    /// The final error.
    pub error: Option<&'static str>,
}

/// Predicts the outcome of a complete stream.
pub fn predict(mut stream: &[u8], max_payload: u32) -> Prediction {
    let mut seen = Prediction::default();
    let mut about = None;
    loop {
        match operation(stream, max_payload, &mut about) {
            Ok(Some((len, is_ping))) => {
                seen.pongs += usize::from(is_ping);
                stream = &stream[len..];
            }
            Ok(None) => return seen,
            Err(error) => return Prediction { closes: true, error, ..seen },
        }
    }
}

type FatalError = Option<&'static str>;

/// The length of the first operation, and whether it is a PING.
fn operation(
    bytes: &[u8],
    max_payload: u32,
    about: &mut Option<Connect>,
) -> Result<Option<(usize, bool)>, FatalError> {
    let words = |error: ParseError| error.error().map(|text| text.as_str());
    let (op, line_len) = match next(bytes, 4096) {
        Step::Incomplete => return Ok(None),
        Step::Failed(error) => return Err(words(error)),
        Step::Op { op, line_len } => (op, line_len),
    };
    match op {
        ClientOp::Publish(publish) => {
            let headers = about.as_ref().is_some_and(|connect| connect.headers);
            publish.check(&PublishLimits { max_payload, headers }).map_err(words)?;
            let end = line_len + publish.size as usize;
            let tail = bytes.get(end..).unwrap_or_default();
            let is_whole = payload_end(tail).map_err(words)?;
            Ok(is_whole.then_some((end + 2, false)))
        }
        ClientOp::Connect(json) => {
            log_in(json, about)?;
            Ok(Some((line_len, false)))
        }
        ClientOp::Err(_) => Err(None),
        ClientOp::Ping => Ok(Some((line_len, true))),
        ClientOp::Subscribe { .. }
        | ClientOp::Unsubscribe { .. }
        | ClientOp::Pong
        | ClientOp::Info
        | ClientOp::Ok => Ok(Some((line_len, false))),
    }
}

fn log_in(json: &[u8], about: &mut Option<Connect>) -> Result<(), FatalError> {
    let connect = about.get_or_insert_default();
    connect.update(json).map_err(|_| None)?;
    if !(0..=1).contains(&connect.protocol) {
        return Err(Some("invalid client protocol"));
    }
    if connect.account_used {
        return Err(Some("Authorization Violation"));
    }
    if connect.no_responders && !connect.headers {
        return Err(Some("no responders requires headers support"));
    }
    Ok(())
}
