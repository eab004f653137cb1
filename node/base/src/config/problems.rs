//! Collects configuration errors, so that all are reported at once.

use std::fmt;

/// One thing that is wrong with the configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigProblem {
    /// The flag of the invalid setting. Its environment variable and file key have the same name.
    pub flag: &'static str,
    /// What is wrong and what to do.
    pub message: String,
    /// A name does not resolve although the node has run before, so its name server may be late.
    pub may_pass: bool,
}

/// Everything that is wrong with the configuration.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(pub Vec<ConfigProblem>);

impl ConfigErrors {
    /// Whether waiting may cure all problems.
    pub fn may_pass(&self) -> bool {
        self.0.iter().all(|problem| problem.may_pass)
    }
}

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the configuration cannot be used:")?;
        for problem in &self.0 {
            write!(f, "\n  {}: {}", problem.flag, problem.message)?;
        }
        Ok(())
    }
}

#[derive(Default)]
pub(super) struct ConfigProblemCollector(pub(super) Vec<ConfigProblem>);

impl ConfigProblemCollector {
    pub(super) fn add(&mut self, flag: &'static str, message: impl Into<String>) {
        self.0.push(ConfigProblem {
            flag,
            message: message.into(),
            may_pass: false,
        });
    }

    pub(super) fn add_unresolved(&mut self, flag: &'static str, name: &str, has_run: bool) {
        self.0.push(ConfigProblem {
            flag,
            message: format!("{name:?} is not a HOST:PORT that this machine can resolve"),
            may_pass: has_run,
        });
    }

    pub(super) fn add_unless(
        &mut self,
        holds: bool,
        flag: &'static str,
        message: impl FnOnce() -> String,
    ) {
        if !holds {
            self.add(flag, message());
        }
    }
}
