//! The command line.

use clap::{ArgGroup, Parser};

use crate::connect::Access;

const STEPS: &str = "\
Steps:
  1. ringmesh migrate --from OLD --to NEW --dry-run   See what will move, and what cannot.
  2. ringmesh migrate --from OLD --to NEW             Copy while the applications run. Repeat
                                                      this until it is quick.
  3. Stop the publishers and the consumers' workers.
  4. ringmesh migrate --from OLD --to NEW --cutover   Copy the rest, verify, open the streams.
  5. Start the applications on NEW, once step 4 has exited with 0.

After an error or a kill, run the same command again. Nothing changes at the origin without
--accept-loss, and a stream at the destination is never replaced unless it is an unfinished copy.
Either side may be Ringmesh or nats-server: 2.10 or later as the origin, 2.15 or later as the
destination. A run moves the account that its credentials belong to.

Exit codes: 0 done, 1 error, 2 wrong usage, 3 the origin still changes, 4 --accept-loss is needed.";

/// Copy an account's streams, buckets and consumers between two running systems
#[derive(Debug, Parser)]
#[command(after_help = STEPS)]
#[command(group(ArgGroup::new("origin").required(true).multiple(true).args(["from", "from_context"])))]
#[command(group(ArgGroup::new("target").required(true).multiple(true).args(["to", "to_context"])))]
pub(crate) struct Options {
    /// Finish the move. The applications must have stopped
    #[arg(long)]
    pub(crate) cutover: bool,
    /// Print the plan, and check every stream and message against the destination's limits
    #[arg(long)]
    pub(crate) dry_run: bool,
    /// Go on even if something cannot be carried over. Losses are listed either way
    #[arg(long)]
    pub(crate) accept_loss: bool,
    /// Move only this stream; may be repeated. Buckets are KV_name and OBJ_name
    #[arg(long = "stream", value_name = "NAME")]
    pub(crate) streams: Vec<String>,
    /// Leave this stream behind; may be repeated
    #[arg(long = "exclude", value_name = "NAME")]
    pub(crate) excluded: Vec<String>,
    /// Give no stream or consumer more replicas than this
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=5))]
    pub(crate) max_replicas: Option<u64>,
    /// Remove the cluster names and tags that place streams on servers
    #[arg(long)]
    pub(crate) drop_placement: bool,
    /// Leave the smallest streams, up to this many MiB together, for the cutover
    #[arg(long, value_name = "MIB", default_value_t = 16)]
    pub(crate) small_streams: u64,

    /// Server URLs, separated by commas. May contain user:password@ or token@
    #[arg(long, value_name = "URL", help_heading = "Origin")]
    from: Option<String>,
    /// A context of the nats CLI, by name or as a file. The other options override it
    #[arg(long, value_name = "NAME", help_heading = "Origin")]
    from_context: Option<String>,
    /// User name, or a token if there is no password
    #[arg(long, value_name = "USER", help_heading = "Origin")]
    from_user: Option<String>,
    /// Password
    #[arg(long, value_name = "PASSWORD", help_heading = "Origin")]
    from_password: Option<String>,
    /// Token
    #[arg(long, value_name = "TOKEN", help_heading = "Origin")]
    from_token: Option<String>,
    /// Credentials: a user JWT and its seed
    #[arg(long, value_name = "FILE", help_heading = "Origin")]
    from_creds: Option<String>,
    /// NKey seed
    #[arg(long, value_name = "FILE", help_heading = "Origin")]
    from_nkey: Option<String>,
    /// Client certificate
    #[arg(long, value_name = "FILE", help_heading = "Origin")]
    from_tlscert: Option<String>,
    /// Key of the client certificate
    #[arg(long, value_name = "FILE", help_heading = "Origin")]
    from_tlskey: Option<String>,
    /// Certificate authority
    #[arg(long, value_name = "FILE", help_heading = "Origin")]
    from_tlsca: Option<String>,
    /// Start with the TLS handshake
    #[arg(long, help_heading = "Origin")]
    from_tlsfirst: bool,
    /// JetStream domain
    #[arg(long, value_name = "DOMAIN", help_heading = "Origin")]
    from_js_domain: Option<String>,

    /// Server URLs. The options below mean the same as those of the origin
    #[arg(long, value_name = "URL", help_heading = "Destination")]
    to: Option<String>,
    #[arg(long, value_name = "NAME", help_heading = "Destination")]
    to_context: Option<String>,
    #[arg(long, value_name = "USER", help_heading = "Destination")]
    to_user: Option<String>,
    #[arg(long, value_name = "PASSWORD", help_heading = "Destination")]
    to_password: Option<String>,
    #[arg(long, value_name = "TOKEN", help_heading = "Destination")]
    to_token: Option<String>,
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    to_creds: Option<String>,
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    to_nkey: Option<String>,
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    to_tlscert: Option<String>,
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    to_tlskey: Option<String>,
    #[arg(long, value_name = "FILE", help_heading = "Destination")]
    to_tlsca: Option<String>,
    #[arg(long, help_heading = "Destination")]
    to_tlsfirst: bool,
    #[arg(long, value_name = "DOMAIN", help_heading = "Destination")]
    to_js_domain: Option<String>,
}

impl Options {
    pub(crate) fn origin(&self) -> Access {
        Access {
            context: self.from_context.clone(),
            url: self.from.clone(),
            user: self.from_user.clone(),
            password: self.from_password.clone(),
            token: self.from_token.clone(),
            creds: self.from_creds.clone(),
            nkey: self.from_nkey.clone(),
            cert: self.from_tlscert.clone(),
            key: self.from_tlskey.clone(),
            ca: self.from_tlsca.clone(),
            tls_first: self.from_tlsfirst,
            jetstream_domain: self.from_js_domain.clone(),
            ..Access::default()
        }
    }

    pub(crate) fn destination(&self) -> Access {
        Access {
            context: self.to_context.clone(),
            url: self.to.clone(),
            user: self.to_user.clone(),
            password: self.to_password.clone(),
            token: self.to_token.clone(),
            creds: self.to_creds.clone(),
            nkey: self.to_nkey.clone(),
            cert: self.to_tlscert.clone(),
            key: self.to_tlskey.clone(),
            ca: self.to_tlsca.clone(),
            tls_first: self.to_tlsfirst,
            jetstream_domain: self.to_js_domain.clone(),
            ..Access::default()
        }
    }

    /// Whether the stream of this name is to move.
    pub(crate) fn selects(&self, name: &str) -> bool {
        let lists = |names: &[String]| names.iter().any(|listed| listed == name);
        (self.streams.is_empty() || lists(&self.streams)) && !lists(&self.excluded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_side_needs_a_url_or_a_context() {
        let parses = |line: &str| Options::try_parse_from(line.split(' ')).is_ok();
        assert!(parses("migrate --from a --to b"));
        assert!(parses("migrate --from-context a --to-context b --to c"));
        assert!(!parses("migrate --from a"));
        assert!(!parses("migrate --to-context a"));
    }
}
