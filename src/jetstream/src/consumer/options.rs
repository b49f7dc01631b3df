//! Ringmesh's own consumer options: the `metadata` keys that begin with `ringmesh.`.
//!
//! Metadata is the one part of a configuration that every client passes through unchanged.
//! nats-server stores such keys and ignores them, so consumer info confirms the active options
//! under [`CONFIRMATION`].
//!
//! - `dead_letter` copies a message that is terminated or reaches `max_deliver` to another stream.
//! - `order_by` delivers the messages of one subject, or subject prefix, one at a time.
//! - `redeliver_on_disconnect` shortens the ack wait of a message whose worker has disconnected.

use std::time::Duration;

use ringmesh_base::duration;

use super::Consumer;
use super::config::{AckPolicy, ConsumerConfig, DeliverPolicy, PriorityPolicy, ReplayPolicy};
use crate::error::ApiError;
use crate::stream::config::{StreamConfig, add_dynamic};
use crate::stream::options::{DEAD_LETTER_PREFIX, PREFIX, QUOTED_CHARS_MAX};
use crate::time::span;

const DEAD_LETTER: &str = "dead_letter";
const ORDER_BY: &str = "order_by";
const REDELIVER_ON_DISCONNECT: &str = "redeliver_on_disconnect";
/// The metadata key that lists the active options in consumer info. It is never stored.
pub(super) const CONFIRMATION: &str = "_nats.ringmesh";

/// The largest `N` of `prefix:N`.
const KEY_TOKENS_MAX: u8 = 32;

/// The part of a subject that is a message's ordering key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OrderBy {
    Subject,
    /// This many leading tokens. A shorter subject is its own key.
    Prefix(u8),
}

/// The options of one consumer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) order_by: Option<OrderBy>,
    /// Messages that are terminated or reach `max_deliver` are republished under the subject prefix
    /// in the stream's metadata.
    pub(crate) dead_letter: bool,
    /// The grace period after a worker's disconnect; at most `ack_wait`.
    pub(crate) redeliver_on_disconnect: Option<Duration>,
}

impl Options {
    /// The options of a stored configuration. A configuration that was imported from nats-server
    /// has not been validated. If its options are invalid, they are all ignored, as nats-server
    /// ignored them.
    pub(crate) fn of(config: &ConsumerConfig) -> Self {
        Self::parse(config).unwrap_or_default()
    }

    /// Validates the options of a configuration whose defaults have been applied.
    pub(super) fn check(config: &ConsumerConfig) -> Result<(), ApiError> {
        Self::parse(config).map(drop)
    }

    /// Refuses the dead letter option if the stream has no subject prefix for dead letters. A
    /// stream update can remove the prefix later, so a consumer from a backup need not pass this
    /// check.
    pub(crate) fn check_stream(
        config: &ConsumerConfig,
        stream: &StreamConfig,
    ) -> Result<(), ApiError> {
        if Self::of(config).dead_letter && stream.dead_letter_prefix().is_none() {
            let problem = format!("requires {DEAD_LETTER_PREFIX} in the metadata of its stream");
            return Err(invalid(DEAD_LETTER, &problem));
        }
        Ok(())
    }

    fn parse(config: &ConsumerConfig) -> Result<Self, ApiError> {
        let mut options = Self::default();
        for (key, value) in &config.metadata {
            let Some(name) = key.strip_prefix(PREFIX) else { continue };
            match name {
                DEAD_LETTER => options.dead_letter = parse_dead_letter(value)?,
                ORDER_BY => options.order_by = Some(parse_order_by(value, config)?),
                REDELIVER_ON_DISCONNECT => {
                    options.redeliver_on_disconnect = Some(parse_grace(value, config)?);
                }
                _ => {
                    let name: String = name.chars().take(QUOTED_CHARS_MAX).collect();
                    let known = format!("{DEAD_LETTER}, {ORDER_BY} and {REDELIVER_ON_DISCONNECT}");
                    return Err(invalid(&name, &format!("is unknown; the options are {known}")));
                }
            }
            if config.ack_policy != AckPolicy::Explicit {
                return Err(invalid(name, "requires ack policy explicit"));
            }
        }
        Ok(options)
    }

    /// The names of the active options, sorted and separated by commas.
    fn names(&self) -> String {
        let all = [
            (DEAD_LETTER, self.dead_letter),
            (ORDER_BY, self.order_by.is_some()),
            (REDELIVER_ON_DISCONNECT, self.redeliver_on_disconnect.is_some()),
        ];
        let active = all.into_iter().filter_map(|(name, is_set)| is_set.then_some(name));
        active.collect::<Vec<_>>().join(",")
    }
}

impl Consumer {
    /// The configuration as reported to clients, with the server's version and the active options.
    pub(crate) fn reported_config(&self) -> ConsumerConfig {
        let mut shown = self.listed_config();
        add_dynamic(&mut shown.metadata);
        shown
    }

    /// The configuration with the active options, for a list of consumers. As in nats-server, it
    /// omits the server's version.
    pub(crate) fn listed_config(&self) -> ConsumerConfig {
        let mut shown = (*self.config).clone();
        match self.options.names() {
            names if names.is_empty() => shown.metadata.remove(CONFIRMATION),
            names => shown.metadata.insert(CONFIRMATION.into(), names),
        };
        shown
    }
}

fn invalid(name: &str, problem: &str) -> ApiError {
    ApiError::consumer(format!("consumer option {PREFIX}{name} {problem}"))
}

fn parse_order_by(value: &str, config: &ConsumerConfig) -> Result<OrderBy, ApiError> {
    let digits = value.strip_prefix("prefix:").filter(|digits| !digits.starts_with('+'));
    let order_by = match digits.map(str::parse) {
        None if value == "subject" => OrderBy::Subject,
        Some(Ok(tokens @ 1..=KEY_TOKENS_MAX)) => OrderBy::Prefix(tokens),
        None | Some(_) => {
            let problem = format!("must be subject or prefix:N, with N from 1 to {KEY_TOKENS_MAX}");
            return Err(invalid(ORDER_BY, &problem));
        }
    };
    let conflict = if config.priority_policy != PriorityPolicy::None {
        "priority groups"
    } else if config.deliver_policy == DeliverPolicy::LastPerSubject {
        "deliver policy last per subject"
    } else if config.replay_policy == ReplayPolicy::Original {
        "replay policy original"
    } else if config.max_ack_pending <= 0 {
        "an unlimited max ack pending"
    } else {
        return Ok(order_by);
    };
    Err(invalid(ORDER_BY, &format!("can not be used with {conflict}")))
}

fn parse_dead_letter(value: &str) -> Result<bool, ApiError> {
    value.parse().map_err(|_| {
        let problem =
            format!("must be true or false; the stream's {DEAD_LETTER_PREFIX} is the prefix");
        invalid(DEAD_LETTER, &problem)
    })
}

fn parse_grace(value: &str, config: &ConsumerConfig) -> Result<Duration, ApiError> {
    match duration::parse(value) {
        Ok(nanos) if (0..=config.ack_wait).contains(&nanos) => Ok(span(nanos)),
        Ok(_) | Err(_) => {
            let longest = duration::show_signed(config.ack_wait);
            let problem = format!("must be a duration from 0s to the ack wait of {longest}");
            Err(invalid(REDELIVER_ON_DISCONNECT, &problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Checks a consumer of a stream for `s.>` that has one option and these other fields.
    fn check(name: &str, value: &str, fields: &Value) -> Result<Options, ApiError> {
        let mut config =
            json!({"ack_policy": "explicit", "metadata": {format!("{PREFIX}{name}"): value}});
        config.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let stream = StreamConfig { subjects: vec!["s.>".into()], ..StreamConfig::default() };
        let config: ConsumerConfig = serde_json::from_value(config).unwrap();
        Ok(Options::of(&config.check(&stream, false)?))
    }

    #[test]
    fn valid_options_are_parsed() {
        let parsed = |name, value| check(name, value, &json!({})).unwrap();
        assert_eq!(parsed(ORDER_BY, "subject").order_by, Some(OrderBy::Subject));
        assert_eq!(parsed(ORDER_BY, "prefix:32").order_by, Some(OrderBy::Prefix(32)));
        assert_eq!(
            ["true", "false"].map(|value| parsed(DEAD_LETTER, value).dead_letter),
            [true, false]
        );
        assert_eq!(
            parsed(REDELIVER_ON_DISCONNECT, "0s").redeliver_on_disconnect,
            Some(Duration::ZERO)
        );
        assert_eq!(parsed(REDELIVER_ON_DISCONNECT, "30s").names(), REDELIVER_ON_DISCONNECT);
    }

    #[test]
    fn invalid_options_are_refused_by_name() {
        let refused = |name: &str, value: &str, fields: &Value| {
            let error = check(name, value, fields).expect_err(value);
            assert_eq!(error.err_code, 10012, "{name} {value} {fields}");
            assert!(error.description.contains(name), "{}", error.description);
        };
        let values: [(&str, &[&str]); 4] = [
            ("orderby", &["subject"]),
            (ORDER_BY, &["", "Subject", "prefix:", "prefix:0", "prefix:33", "prefix:+1"]),
            (DEAD_LETTER, &["", "dead", "1"]),
            (REDELIVER_ON_DISCONNECT, &["", "soon", "5", "-1s", "31s"]),
        ];
        for (name, values) in values {
            values.iter().for_each(|value| refused(name, value, &json!({})));
        }
        refused(DEAD_LETTER, "true", &json!({"ack_policy": "all"}));
        for fields in [
            json!({"ack_policy": "none"}),
            json!({"priority_policy": "overflow", "priority_groups": ["a"]}),
            json!({"deliver_policy": "last_per_subject", "filter_subject": "s.>"}),
            json!({"replay_policy": "original"}),
            json!({"max_ack_pending": -1}),
        ] {
            refused(ORDER_BY, "subject", &fields);
        }
    }
}
