//! What a test needs of its machine, and how plain `cargo test` skips it where that is missing.
//!
//! Rust's test runner cannot skip a test that has begun. So such a test says that it is skipped,
//! and returns, which counts as a pass.
//!
//! The scripts do better. They install missing programs, and `scripts/lib/nextest.sh` leaves the
//! other tests out by their names. Under cargo-nextest nothing is therefore skipped here, and no
//! mistake in this file can let CI pass without its tests.

use std::io::Write;
use std::process::Command;

/// It has the checks by which the scripts skip tests, so that both ways agree.
const SCRIPTS_LIBRARY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts/lib/lib.sh");

/// Something that a machine may lack.
#[derive(Clone, Copy, Debug)]
pub enum Need {
    /// Root, with loop devices and namespaces. The test's name ends in `_as_root`.
    Root,
    /// Root, FUSE and TUN: for chaos, and for a test whose name ends in `_over_a_link`.
    Devices,
    /// XFS in the kernel, and its tools.
    Xfs,
    /// A program that a developer's machine often lacks.
    Program(&'static str),
}

impl Need {
    fn shell_check(self) -> String {
        match self {
            Self::Root => "may_mount".to_owned(),
            Self::Devices => "may_run_chaos".to_owned(),
            Self::Xfs => "has_xfs && have mkfs.xfs".to_owned(),
            Self::Program(name) => format!("have {name}"),
        }
    }

    fn description(self) -> String {
        match self {
            Self::Root => "root, loop devices and namespaces".to_owned(),
            Self::Devices => "root, FUSE and TUN".to_owned(),
            Self::Xfs => "XFS and mkfs.xfs".to_owned(),
            Self::Program(name) => format!("{name}, which scripts/test.sh installs"),
        }
    }

    fn is_met(self) -> bool {
        // A library that cannot be read ends with 2, so that it skips nothing.
        let script = format!("source \"$0\" || exit 2; {} || exit 1", self.shell_check());
        let mut bash = Command::new("bash");
        bash.args(["-c", &script, SCRIPTS_LIBRARY]);
        let output = bash.output().expect("bash is installed");

        match output.status.code() {
            Some(0) => true,
            Some(1) => false,
            _ => panic!("the check for {self:?} has failed: {output:?}"),
        }
    }

    /// Whether the calling test is to be skipped for lack of this. If so, it says that.
    pub fn skips_test(self) -> bool {
        if std::env::var_os("NEXTEST").is_some() || self.is_met() {
            return false;
        }

        // The runner would hide what `eprintln!` prints, since the test passes.
        let thread = std::thread::current();
        let test = thread.name().unwrap_or("the test");
        let notice = format!("SKIPPED: {test} needs {}\n", self.description());
        let _ = std::io::stderr().write_all(notice.as_bytes());
        true
    }
}

/// Returns from a test if the machine lacks a [`Need`], as in `skip_without!(Root)`.
#[macro_export]
macro_rules! skip_without {
    ($($need:tt)+) => {
        if $crate::Need::$($need)+.skips_test() {
            return;
        }
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_on_the_path_is_found() {
        assert!(Need::Program("bash").is_met());
    }

    /// Runs the calling test again, in a child that needs a missing program; what that printed.
    fn run_without_program(is_nextest: bool) -> Option<String> {
        const IS_CHILD: &str = "NARAD_LACKS_PROGRAM";
        if std::env::var_os(IS_CHILD).is_some() {
            let is_skipped = Need::Program("narad-no-such-program").skips_test();
            assert_ne!(is_skipped, is_nextest);
            return None;
        }

        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", std::thread::current().name().unwrap()]);
        child.env_clear().env("PATH", "/usr/bin:/bin");
        child.env(IS_CHILD, "1");
        child.envs(is_nextest.then_some(("NEXTEST", "1")));

        let output = child.output().unwrap();
        let printed = [output.stdout, output.stderr].concat();
        let printed = String::from_utf8(printed).unwrap();
        assert!(printed.contains("1 passed"), "{printed}");
        Some(printed)
    }

    #[test]
    fn a_skipped_test_says_so_although_its_output_is_captured() {
        if let Some(printed) = run_without_program(false) {
            let name = "needs::tests::a_skipped_test_says_so_although_its_output_is_captured";
            let notice = format!("SKIPPED: {name} needs narad-no-such-program");
            assert!(printed.contains(&notice), "{printed}");
        }
    }

    #[test]
    fn nothing_is_skipped_under_nextest() {
        if let Some(printed) = run_without_program(true) {
            assert!(!printed.contains("SKIPPED"), "{printed}");
        }
    }
}
