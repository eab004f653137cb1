//! Where a benchmark ran, and which commit was measured.

use crate::cpu::Ticks;
use narad_storage::hardware::Hardware;
use serde::Serialize;
use std::path::Path;

/// Where a benchmark ran.
#[derive(Clone, Debug, Serialize)]
pub struct Machine {
    /// With the disk of the measured directory, and the load when the run began.
    #[serde(flatten)]
    pub hardware: Hardware,
    /// The commit that was built.
    pub commit: String,
    /// `release`, or `debug`, whose figures mean nothing.
    pub build: &'static str,
    /// When the run began, in ms since the Unix epoch.
    pub began_ms: u64,
    /// Shown as the share of the processors' time that a hypervisor has held back since then, which
    /// shapes every p99.
    #[serde(rename = "stolen_percent", serialize_with = "serialize_stolen")]
    began: Ticks,
}

fn serialize_stolen<S: serde::Serializer>(began: &Ticks, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(Ticks::now().stolen_since(*began))
}

impl Machine {
    /// Of the machine that this process runs on, and of the disk under `dir`.
    pub fn of(dir: &Path) -> Self {
        Self {
            hardware: Hardware::of(dir),
            commit: env!("NARAD_COMMIT").to_owned(),
            build: if cfg!(debug_assertions) {
                "debug"
            } else {
                "release"
            },
            began_ms: std::time::SystemTime::now()
                .duration_since(std::time::UNIX_EPOCH)
                .map_or(0, |d| d.as_millis() as u64),
            began: Ticks::now(),
        }
    }

    /// Three lines for people.
    pub fn text(&self) -> String {
        format!(
            "{}\nstolen {:.1} %, commit {} ({})",
            describe(&self.hardware).join("\n"),
            Ticks::now().stolen_since(self.began),
            self.commit,
            self.build,
        )
    }
}

/// A line for the machine, and one for its disk.
pub(crate) fn describe(hardware: &Hardware) -> [String; 2] {
    let machine = format!(
        "{}, Linux {}, {} x {}, {}, load {}",
        hardware.host,
        hardware.kernel,
        hardware.processors,
        hardware.processor,
        narad_text::units::format_size(hardware.memory_bytes),
        hardware.load,
    );

    let disk = &hardware.disk;
    let disk = format!(
        "disk {} (model {}), {}, block {}, cache {}",
        disk.device, disk.model, disk.filesystem, disk.logical_block_bytes, disk.write_cache,
    );
    [machine, disk]
}
