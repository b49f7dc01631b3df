//! The wire format of Raft messages.
//!
//! It is flat, and replaces the library's protobuf encoding, whose decoder has unbounded recursion
//! (RUSTSEC-2024-0437).

use raft::eraftpb::{ConfState, Entry, EntryType, Message, MessageType, Snapshot};

use crate::base::fields::{Fields, Reader};

/// The message types sent between members, indexed by wire code.
const KINDS: [MessageType; 11] = [
    MessageType::MsgAppend,
    MessageType::MsgAppendResponse,
    MessageType::MsgRequestVote,
    MessageType::MsgRequestVoteResponse,
    MessageType::MsgSnapshot,
    MessageType::MsgHeartbeat,
    MessageType::MsgHeartbeatResponse,
    MessageType::MsgTransferLeader,
    MessageType::MsgTimeoutNow,
    MessageType::MsgRequestPreVote,
    MessageType::MsgRequestPreVoteResponse,
];

/// Whether a message's type is one that members exchange, and not a local one.
pub(super) fn is_remote(message: &Message) -> bool {
    KINDS.contains(&message.get_msg_type())
}

/// Appends a [remote](is_remote) message, and leaves spare capacity for a short trailer.
pub(super) fn encode_into(message: &Message, out: &mut Vec<u8>) {
    let kind = KINDS.iter().position(|kind| *kind == message.get_msg_type());
    let kind = kind.expect("local messages are never sent");
    let bytes: usize = message.get_entries().iter().map(|it| 64 + it.data.len()).sum();
    out.reserve(bytes + 160);
    let mut fields = Fields(out);
    fields.number(kind as u64).number(message.to).number(message.from).number(message.term);
    fields.number(message.log_term).number(message.index);
    fields.number(message.commit).number(message.commit_term);
    fields.number(message.reject.into()).number(message.reject_hint);
    fields.bytes(&message.context);
    let meta = message.get_snapshot().get_metadata();
    fields.number(meta.index).number(meta.term);
    members(&mut fields, meta.get_conf_state());
    fields.number(message.get_entries().len() as u64);
    for entry in message.get_entries() {
        fields.number((entry.get_entry_type() != EntryType::EntryNormal).into());
        fields.number(entry.term).number(entry.index).bytes(&entry.context).bytes(&entry.data);
    }
}

/// Decodes a message.
///
/// # Errors
/// If it is truncated or malformed.
pub(super) fn decode(bytes: &[u8]) -> Result<Message, String> {
    let mut fields = Reader(bytes);
    let kind = usize::try_from(fields.number()?).ok().and_then(|kind| KINDS.get(kind));
    let mut message = Message::default();
    message.set_msg_type(*kind.ok_or("its kind is not known")?);
    (message.to, message.from, message.term) =
        (fields.number()?, fields.number()?, fields.number()?);
    (message.log_term, message.index) = (fields.number()?, fields.number()?);
    (message.commit, message.commit_term) = (fields.number()?, fields.number()?);
    (message.reject, message.reject_hint) = (fields.number()? != 0, fields.number()?);
    message.context = fields.bytes()?.to_vec().into();
    let mut snapshot = Snapshot::default();
    let meta = snapshot.mut_metadata();
    (meta.index, meta.term) = (fields.number()?, fields.number()?);
    *meta.mut_conf_state() = read_members(&mut fields)?;
    if meta.index > 0 {
        message.set_snapshot(snapshot);
    }
    for number in 1..=fields.number()? {
        let mut entry = Entry::default();
        if fields.number()? != 0 {
            entry.set_entry_type(EntryType::EntryConfChange);
        }
        (entry.term, entry.index) = (fields.number()?, fields.number()?);
        if message.index.checked_add(number) != Some(entry.index) || entry.term > message.term {
            return Err("its entries do not follow each other".into());
        }
        entry.context = fields.bytes()?.to_vec().into();
        entry.data = fields.bytes()?.to_vec().into();
        message.mut_entries().push(entry);
    }
    Ok(message)
}

/// Appends the voter and learner ids.
pub(super) fn members(fields: &mut Fields<'_>, members: &ConfState) {
    for ids in [members.get_voters(), members.get_learners()] {
        fields.number(ids.len() as u64);
        for id in ids {
            fields.number(*id);
        }
    }
}

fn read_members(fields: &mut Reader<'_>) -> Result<ConfState, String> {
    Ok(ConfState::from((fields.numbers()?, fields.numbers()?)))
}

#[cfg(test)]
pub(super) fn encode(message: &Message) -> Option<Vec<u8>> {
    let mut out = is_remote(message).then(Vec::new)?;
    encode_into(message, &mut out);
    Some(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn append() -> Message {
        let mut message = Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        (message.to, message.from, message.term, message.index) = (1, 2, 7, 40);
        message.context = b"why".to_vec().into();
        for (index, data) in [(41, &b"first"[..]), (42, b"")] {
            let mut entry = Entry { term: 7, index, ..Entry::default() };
            entry.data = data.to_vec().into();
            message.mut_entries().push(entry);
        }
        message
    }

    #[test]
    fn messages_round_trip() {
        let mut heartbeat = Message::default();
        heartbeat.set_msg_type(MessageType::MsgHeartbeat);
        let mut state = Message::default();
        state.set_msg_type(MessageType::MsgSnapshot);
        let meta = state.mut_snapshot().mut_metadata();
        (meta.index, meta.term) = (9, 3);
        *meta.mut_conf_state() = ConfState::from((vec![1, 2], vec![3]));
        for message in [append(), heartbeat, state] {
            assert_eq!(decode(&encode(&message).unwrap()), Ok(message));
        }
        assert_eq!(encode(&Message::default()), None, "an order to begin an election stays here");
    }

    #[test]
    fn truncated_or_corrupt_messages_do_not_panic() {
        let bytes = encode(&append()).unwrap();
        for at in 0..bytes.len() {
            assert!(decode(&bytes[..at]).is_err(), "{at}");
            let mut damaged = bytes.clone();
            damaged[at] ^= 0x81;
            let _ = decode(&damaged);
        }
    }
}
