//! The replication protocol: Raft messages, discovery and snapshot transfer.
//!
//! Messages travel in the system account, on one subject per server and one broadcast subject.

use crate::base::fields::{Fields, Reader};
use crate::raft::{Peers, Vote};

use super::records::{read_index, read_peers, write_peers};

/// The subject that all servers listen to which have copies of streams, or want them.
pub(super) const ALL: &str = "$RM.STREAMS";

/// The broadcast subject of a JetStream domain. Each domain in a cluster is a separate group.
pub(super) fn broadcast(domain: &str) -> String {
    if domain.is_empty() {
        ALL.to_owned()
    } else {
        format!("{ALL}.D{:016x}", super::number_of(domain))
    }
}

/// The subject of one of them.
pub(super) fn subject(id: u64) -> String {
    format!("{ALL}.{id:016x}")
}

/// The text of a letter.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PeerMessage<'a> {
    /// A message of the log's own protocol.
    Log(&'a [u8]),
    /// A server of this name lacks something, and asks for it. It has everything up to the entry of
    /// this index and term; of 0, nothing. Without a name it only asks whether there is a group.
    CatchUpRequest(&'a str, u64, u64),
    /// The server lacks more than the log can give it, and should ask.
    Behind,
    /// There is a group, though perhaps without a leader now. Of two groups the one of the greater
    /// weight stays.
    Exists(u64),
    /// The missing changes follow under this number, from the leader of this term. If everything
    /// follows, the server must forget what it has.
    CatchUpStart(u64, u64, bool),
    /// The next records of that: the number, which piece it is, the records.
    Chunk(u64, u64, &'a [u8]),
    /// Everything is there.
    End(u64, End),
    /// Pieces up to this one were taken.
    ChunkAck(u64, u64),
}

/// The state of the group to which all pieces together belong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct End {
    /// The number of pieces.
    pub(super) pieces: u64,
    /// The last entry that is in them.
    pub(super) index: u64,
    pub(super) term: u64,
    /// The leader, in its term.
    pub(super) vote: Vote,
    pub(super) peers: Peers,
}

/// A letter, and where it comes from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Envelope<'a> {
    /// The number of the group; 0 for none.
    pub(super) group: u64,
    pub(super) from: u64,
    pub(super) text: PeerMessage<'a>,
}

impl<'a> Envelope<'a> {
    /// The body of the message, with its line end.
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        let mut fields = Fields(&mut out);
        fields.number(self.group).number(self.from);
        match &self.text {
            PeerMessage::Log(message) => {
                fields.number(0).bytes(message);
            }
            PeerMessage::CatchUpRequest(name, index, term) => {
                fields.number(1).bytes(name.as_bytes()).number(*index).number(*term);
            }
            PeerMessage::Exists(servers) => {
                fields.number(2).number(*servers);
            }
            PeerMessage::CatchUpStart(number, term, is_all) => {
                fields.number(3).number(*number).number(*term).number((*is_all).into());
            }
            PeerMessage::Chunk(number, piece, records) => {
                fields.number(4).number(*number).number(*piece).bytes(records);
            }
            PeerMessage::End(number, end) => {
                fields.number(5).number(*number).number(end.pieces);
                fields.number(end.index).number(end.term);
                fields.number(end.vote.term).number(end.vote.member);
                write_peers(&mut fields, &end.peers);
            }
            PeerMessage::ChunkAck(number, piece) => {
                fields.number(6).number(*number).number(*piece);
            }
            PeerMessage::Behind => {
                fields.number(7);
            }
        }
        out.extend_from_slice(b"\r\n");
        out
    }

    /// Like [`encode`](Self::encode) for a [`PeerMessage::Log`], which `write` encodes in place, so
    /// that its entries are copied only once.
    pub(super) fn encode_log(group: u64, from: u64, write: impl FnOnce(&mut Vec<u8>)) -> Vec<u8> {
        let mut out = Vec::new();
        Fields(&mut out).number(group).number(from).number(0).bytes_with(write);
        out.extend_from_slice(b"\r\n");
        out
    }

    pub(super) fn decode(body: &'a [u8]) -> Result<Self, String> {
        let mut fields = Reader(body);
        let (group, from) = (fields.number()?, fields.number()?);
        let text = match fields.number()? {
            0 => PeerMessage::Log(fields.bytes()?),
            1 => PeerMessage::CatchUpRequest(fields.text()?, fields.number()?, fields.number()?),
            2 => PeerMessage::Exists(fields.number()?),
            3 => {
                PeerMessage::CatchUpStart(fields.number()?, fields.number()?, fields.number()? != 0)
            }
            4 => PeerMessage::Chunk(fields.number()?, fields.number()?, fields.bytes()?),
            5 => {
                let number = fields.number()?;
                let pieces = fields.number()?;
                let (index, term) = (read_index(&mut fields)?, read_index(&mut fields)?);
                let vote = Vote { term: read_index(&mut fields)?, member: fields.number()? };
                let peers = read_peers(&mut fields)?;
                PeerMessage::End(number, End { pieces, index, term, vote, peers })
            }
            6 => PeerMessage::ChunkAck(fields.number()?, fields.number()?),
            7 => PeerMessage::Behind,
            kind => return Err(format!("its kind {kind} is not known")),
        };
        if from == 0 || (group == 0 && !matches!(text, PeerMessage::CatchUpRequest(..))) {
            return Err("it has no sender or no group".into());
        }
        Ok(Self { group, from, text })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Peer;

    #[test]
    fn a_raft_message_is_encoded_in_place() {
        for length in [0, 1, 251, 70_000] {
            let message = vec![7; length];
            let body = Envelope::encode_log(8, 3, |out| out.extend_from_slice(&message));
            let expected = Envelope { group: 8, from: 3, text: PeerMessage::Log(&message) };
            assert_eq!(Envelope::decode(&body), Ok(expected), "{length}");
        }
    }

    #[test]
    fn messages_round_trip_and_truncation_is_detected() {
        let peers = Peers::from([(3, Peer { name: "c".into(), votes: true })]);
        let vote = Vote { term: 7, member: 3 };
        let texts = [
            PeerMessage::Log(b"a"),
            PeerMessage::CatchUpRequest("n1", 5, 2),
            PeerMessage::Behind,
            PeerMessage::Exists(3),
            PeerMessage::CatchUpStart(1, 7, true),
            PeerMessage::Chunk(1, 2, b"records"),
            PeerMessage::End(1, End { pieces: 9, index: 5, term: 7, vote, peers }),
            PeerMessage::ChunkAck(1, 9),
        ];
        for text in texts {
            let letter = Envelope { group: 8, from: 3, text };
            let body = letter.encode();
            assert_eq!(Envelope::decode(&body), Ok(letter));
            for at in 0..body.len() - 2 {
                assert!(Envelope::decode(&body[..at]).is_err(), "{at}");
            }
        }
    }
}
