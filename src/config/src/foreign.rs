//! Works out where a running nats-server keeps its streams.
//!
//! Ringmesh must not import a store that nats-server is still using. The caller finds nats-server
//! processes in `/proc`, and this module reads such a process's flags and configuration file as
//! that process would have.

use std::path::PathBuf;

use super::flags::{self, CommandLine};
use super::settings::Settings;
use super::syntax::parser::{self, Inputs};
use super::{NATS_SERVER, keys};

/// The `store_dir` of a nats-server with these arguments; `None` if nothing shows that it has
/// JetStream.
///
/// If its configuration file is unreadable, only the flags count. With `-js` and no `-sd`, the
/// result is then the default directory, although the file may have named a different directory.
///
/// `resolve` turns a path as that process sees it into a path that this process can open.
/// `variable` reads that process's environment. Errors in other settings are ignored, because
/// nats-server may support settings that Ringmesh rejects.
pub fn store_dir_of(
    args: &[String],
    resolve: &dyn Fn(&str) -> PathBuf,
    variable: &dyn Fn(&str) -> Option<String>,
) -> Option<PathBuf> {
    let CommandLine::Run { flags, config, check: false, .. } = flags::parse(NATS_SERVER, args)
    else {
        return None;
    };
    let read_file = |path: &str| parser::read_file(&resolve(path).to_string_lossy());
    let inputs = Inputs { read_file: &read_file, variable };
    let tree = config.and_then(|path| parser::parse_file(&path, &inputs).ok());
    let mut settings =
        tree.map(|tree| keys::read(tree, Settings::default()).settings).unwrap_or_default();
    // Ignore errors: `apply` sets the JetStream flags before it reaches any flag that can fail.
    _ = flags.apply(&mut settings);
    let store_dir = settings.jetstream.store_dir.filter(|path| !path.is_empty());
    // An explicit directory is evidence enough, even if the file that enables JetStream is gone.
    let is_enabled = settings.jetstream.enabled.unwrap_or_else(|| store_dir.is_some());
    let default = || format!("{}/nats", variable("TMPDIR").unwrap_or_else(|| "/tmp".into()));
    is_enabled.then(|| resolve(&store_dir.unwrap_or_else(default)))
}
