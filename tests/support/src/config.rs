//! Configuration templates; [`crate::Broker::new`] lists the placeholders.

use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use tempfile::TempDir;

use crate::ports::Port;

const LISTENERS: [&str; 5] = ["{route}", "{leaf}", "{gateway}", "{mqtt}", "{websocket}"];

/// A configuration file in a temporary directory, and the ports reserved for it.
pub(crate) struct ConfigFile {
    dir: TempDir,
    ports: [OnceLock<Port>; LISTENERS.len()],
}

impl ConfigFile {
    pub(crate) fn new(template: &str) -> Self {
        let file = Self { dir: tempfile::tempdir().unwrap(), ports: Default::default() };
        file.write(template);
        file
    }

    pub(crate) fn dir(&self) -> &Path {
        self.dir.path()
    }

    pub(crate) fn path(&self) -> PathBuf {
        self.dir().join("server.conf")
    }

    /// Replaces the contents. Each placeholder keeps its value.
    pub(crate) fn write(&self, template: &str) {
        let mut text = template.replace("{dir}", &format!("{:?}", self.dir()));
        for (placeholder, port) in LISTENERS.iter().zip(&self.ports) {
            if text.contains(placeholder) {
                let address = port.get_or_init(Port::reserve).address();
                text = text.replace(placeholder, &format!("{address:?}"));
            }
        }
        std::fs::write(self.path(), text).unwrap();
    }
}
