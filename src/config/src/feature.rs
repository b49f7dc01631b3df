//! The Cargo features that a configuration or a command may need.
//!
//! Every build parses all options. A build without JetStream can then tell the user which feature
//! is missing, instead of reporting `jetstream` as an unknown key.

/// An optional part of the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Streams, and the `store` commands.
    JetStream,
    /// The MQTT listener.
    Mqtt,
    /// `ringmesh migrate`, and the import of nats-server's stores.
    Migrate,
}

impl Feature {
    /// Whether this build has the feature.
    pub(crate) const fn is_built(self) -> bool {
        match self {
            Self::JetStream => cfg!(feature = "jetstream"),
            Self::Mqtt => cfg!(feature = "mqtt"),
            Self::Migrate => cfg!(feature = "migrate"),
        }
    }

    /// The error for `what`, which needs the feature in a build that lacks it. The caller may
    /// append another remedy.
    #[must_use]
    pub fn missing(self, what: &str) -> String {
        let name = match self {
            Self::JetStream => "jetstream",
            Self::Mqtt => "mqtt",
            Self::Migrate => "migrate",
        };
        format!(
            "{what} needs the Cargo feature `{name}`, which this build lacks: build with \
             `--features {name}`"
        )
    }
}
