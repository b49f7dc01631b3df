//! The JetStream report behind `/jsz`.

use serde_json::{Value, json};

use super::json::Stamp;
use super::stream::Stream;
use super::stream::config::{LEVEL, Storage};
use super::{Account, JetStream};
use crate::base::ids::AccountId;
use crate::base::report::{JetStreamReport, JetStreamRequest, MissingAsset};

impl JetStream {
    /// Returns the totals, and the details that `request` selects.
    #[must_use]
    pub fn report(&self, request: &JetStreamRequest) -> JetStreamReport {
        let streams = || self.streams.iter().map(|(_, stream)| stream);
        let reserved = |storage| {
            let of_kind = streams().filter(|stream| stream.config.storage == storage);
            of_kind.map(|stream| stream.config.reserved()).sum()
        };
        let options = &self.core.options;
        JetStreamReport {
            memory: self.core.ledger.used(Storage::Memory),
            storage: self.core.ledger.used(Storage::File),
            reserved_memory: reserved(Storage::Memory),
            reserved_storage: reserved(Storage::File),
            accounts: self.accounts.iter().filter(|account| account.is_enabled).count() as u64,
            requests: self.accounts.iter().map(|account| account.requests).sum(),
            refusals: self.accounts.iter().map(|account| account.errors).sum(),
            streams: self.streams.len() as u64,
            consumers: streams().map(|stream| stream.consumer_count() as u64).sum(),
            messages: streams().map(|stream| stream.messages.len()).sum(),
            bytes: streams().map(|stream| stream.messages.bytes).sum(),
            level: LEVEL,
            max_memory: options.max_memory,
            // Clients decode it as a signed integer.
            max_storage: options.max_storage.min(i64::MAX.unsigned_abs()),
            store_dir: options.store_dir.display().to_string(),
            domain: options.domain.clone(),
            details: if request.accounts { self.details(request) } else { Vec::new() },
            meta_cluster: self.meta_cluster(),
            leads: self.is_serving && self.group.is_some(),
            problem: self.replication_error(),
            missing: self.missing_asset(request),
        }
    }

    fn missing_asset(&self, request: &JetStreamRequest) -> Option<MissingAsset> {
        let JetStreamRequest { account, stream, consumer, .. } = request;
        if account.is_empty() {
            return None;
        }
        let id = self.core.accounts.find(account.as_bytes());
        let Some(id) = id.filter(|id| self.core.accounts.get(*id).jetstream) else {
            return Some(MissingAsset::Account);
        };
        let Some(slot) = self.find(id, stream) else {
            return (!stream.is_empty()).then_some(MissingAsset::Stream);
        };
        let exists = self.streams[slot as usize].consumers.slot_of(consumer).is_some();
        (!consumer.is_empty() && !exists).then_some(MissingAsset::Consumer)
    }

    fn details(&self, request: &JetStreamRequest) -> Vec<Value> {
        let is_selected =
            |account: &Account| request.account.is_empty() || request.account == *account.name;
        let accounts = self.accounts.iter().enumerate();
        let accounts = accounts.filter(|(_, account)| account.is_enabled && is_selected(account));
        accounts.map(|(number, account)| self.detail(number, account, request)).collect()
    }

    fn detail(&self, number: usize, account: &Account, request: &JetStreamRequest) -> Value {
        let id = AccountId(u16::try_from(number).unwrap_or(u16::MAX));
        let ledger = &self.core.ledger;
        // nats-server reports an unlimited -1 as `u64::MAX`.
        let limits = ledger.limits(id);
        let mut detail = json!({
            "name": &*account.name,
            "id": &*account.name,
            "memory": ledger.used_by(id, Storage::Memory),
            "storage": ledger.used_by(id, Storage::File),
            "reserved_memory": limits.max_memory.cast_unsigned(),
            "reserved_storage": limits.max_storage.cast_unsigned(),
            "accounts": 0,
            "ha_assets": 0,
            "api": { "level": 0, "total": account.requests, "errors": account.errors },
        });
        if request.streams {
            let stream_slots = account.streams.values();
            let streams = stream_slots.map(|stream_slot| &self.streams[*stream_slot as usize]);
            detail["stream_detail"] = streams.map(|it| self.stream_detail(it, request)).collect();
        }
        detail
    }

    fn stream_detail(&self, stream: &Stream, request: &JetStreamRequest) -> Value {
        let mut detail = json!({
            "name": stream.config.name,
            "created": Stamp(stream.created).to_string(),
            "cluster": self.core.cluster_info('S', &stream.config),
            "state": stream.state(),
        });
        if request.config {
            detail["config"] = json!(stream.config);
        }
        if request.consumers {
            let consumers = stream.consumers.by_name();
            let info = |consumer: &super::consumer::Consumer| {
                let is_bound = consumer.push.as_ref().is_some_and(|push| push.is_bound);
                json!(consumer.info(&self.core, &stream.config.name, is_bound))
            };
            detail["consumer_detail"] = consumers.map(info).collect();
        }
        detail
    }
}
