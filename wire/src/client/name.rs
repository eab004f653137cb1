//! The name under which nodes list this process as a consumer.

use narad_core::consumers::NAME_MAX_BYTES;
use std::path::Path;
use std::sync::OnceLock;

static NAME: OnceLock<String> = OnceLock::new();

/// Names this process in `narad topic consumers`. Returns false, and changes nothing, if the
/// process has already consumed or been named.
///
/// The default is `NARAD_CONSUMER`, or else as in `mailer@host:4711`.
pub fn set_consumer_name(name: &str) -> bool {
    NAME.set(name.into()).is_ok()
}

/// The default consumer name of a process that runs `program`, as in `mailer@host:4711`.
pub fn default_consumer_name(program: &Path) -> String {
    let program = program.file_name().unwrap_or_default().to_string_lossy();
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let name = format!("{program}@{host}:{}", std::process::id()).replace(char::is_control, "");
    // Truncate from the front, because the host and pid at the end distinguish processes.
    name[name.ceil_char_boundary(name.len().saturating_sub(NAME_MAX_BYTES))..].into()
}

pub(super) fn consumer_name() -> &'static str {
    NAME.get_or_init(|| {
        let given = std::env::var("NARAD_CONSUMER")
            .ok()
            .filter(|name| !name.is_empty());
        given.unwrap_or_else(|| default_consumer_name(&std::env::current_exe().unwrap_or_default()))
    })
}
