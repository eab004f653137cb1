//! Tells when the certificates in use have expired. Open connections outlive them, so the node
//! seems healthy until somebody connects anew.

use narad_text::certificates::format_rfc3339;

/// The expiries that are still to be logged, in seconds since 1970.
#[derive(Default)]
pub(super) struct UnloggedExpiries {
    own_s: Option<i64>,
    /// Set only if an authority expires before the node's own certificate.
    authority_s: Option<i64>,
}

impl UnloggedExpiries {
    /// `chain_s` is the earliest expiry in the whole chain.
    pub(super) fn new(own_s: i64, chain_s: i64) -> Self {
        Self {
            own_s: Some(own_s),
            authority_s: (chain_s < own_s).then_some(chain_s),
        }
    }

    /// The message about an expiry that has passed. Each is returned once.
    pub(super) fn take_due(&mut self, now_s: i64) -> Option<String> {
        if let Some(end_s) = self.own_s.take_if(|end_s| *end_s < now_s) {
            return Some(format!(
                "this node's certificate expired at {}, so new TLS connections fail; renew it with \
                 narad cert node --renew, and replace its two files",
                format_rfc3339(end_s)
            ));
        }

        let end_s = self.authority_s.take_if(|end_s| *end_s < now_s)?;
        Some(format!(
            "an authority of this node expired at {}, so new TLS connections may fail; narad cert \
             list shows which to replace",
            format_rfc3339(end_s)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_expiry_is_told_once_when_it_has_passed() {
        let told_at = |own_s, chain_s| -> Vec<i64> {
            let mut unlogged = UnloggedExpiries::new(own_s, chain_s);
            (10..40)
                .filter(|now_s| unlogged.take_due(*now_s).is_some())
                .collect()
        };

        assert_eq!(told_at(30, 30), [31]);
        assert_eq!(told_at(30, 20), [21, 31]);
        assert_eq!(told_at(99, 5), [10]);
    }
}
