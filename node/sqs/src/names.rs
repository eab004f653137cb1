//! Names, URLs and ARNs of queues. A cluster is one account in every region, so only the name
//! counts.

use crate::error::{Error, Kind, Result};
use crate::text::{is_name, shown};

/// The account in the URLs and ARNs that are handed out.
pub const ACCOUNT: &str = "000000000000";
/// The end of a FIFO queue's name.
pub const FIFO_SUFFIX: &str = ".fifo";

/// Where a caller believes the queues to be.
#[derive(Clone, Copy, Debug)]
pub struct Site<'a> {
    /// It came by HTTPS.
    pub is_secure: bool,
    /// The host and port by which it came.
    pub host: &'a str,
    /// The region of its signature.
    pub region: &'a str,
}

impl Site<'_> {
    /// A queue's URL.
    pub fn url(&self, name: &str) -> String {
        let scheme = if self.is_secure { "https" } else { "http" };
        format!("{scheme}://{}/{ACCOUNT}/{name}", self.host)
    }

    /// A queue's ARN.
    pub fn arn(&self, name: &str) -> String {
        format!("arn:aws:sqs:{}:{ACCOUNT}:{name}", self.region)
    }
}

/// Whether a topic of this name is a queue.
pub fn is_queue(name: &str) -> bool {
    name.len() <= 80
        && is_name(name.strip_suffix(FIFO_SUFFIX).unwrap_or(name))
        && !name.starts_with('-')
}

pub(crate) fn is_account(text: &str) -> bool {
    text.len() == ACCOUNT.len() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// The last segment of a path of the form `/ACCOUNT/NAME`.
pub fn in_path(path: &str) -> Option<&str> {
    let (account, name) = path.trim_matches('/').split_once('/')?;
    (is_account(account) && !name.contains('/')).then_some(name)
}

/// The name in a queue's URL, which may be the name alone.
///
/// # Errors
/// When no queue can have it.
pub fn in_url(url: &str) -> Result<&str> {
    let name = url
        .trim_end_matches('/')
        .rsplit('/')
        .next()
        .unwrap_or_default();
    is_queue(name).then_some(name).ok_or_else(|| {
        Kind::QueueDoesNotExist.says(format!(
            "The specified queue does not exist: {:?} {NAME_RULE}.",
            shown(name)
        ))
    })
}

pub(crate) const NAME_RULE: &str = "is no name of a queue, which has 1 to 80 letters, digits, hyphens and underscores, \
     begins with no hyphen, and ends in .fifo if and only if FifoQueue is true";

/// The name in a queue's ARN, which is the value of a parameter.
///
/// # Errors
/// When it is no such ARN.
pub fn in_arn<'a>(parameter: &str, arn: &'a str) -> Result<&'a str> {
    match arn.splitn(6, ':').collect::<Vec<_>>()[..] {
        ["arn", _, "sqs", _, _, name] if is_queue(name) => Ok(name),
        _ => Err(Error::invalid(
            parameter,
            arn,
            "it is not a queue's ARN; GetQueueAttributes gives that as QueueArn",
        )),
    }
}
