//! How long certificates are valid. A renewal keeps the lifetime: nothing can be revoked, so a
//! short one is what limits the harm of a leaked key.

use narad_text::certificates::parse_der_certificate;
use narad_wire::tls::File;
use std::path::Path;
use std::time::Duration;

const DAY_S: u64 = 24 * 3_600;
/// The default for an authority.
pub(super) const CA_LIFETIME: Duration = Duration::from_secs(3_650 * DAY_S);
/// The default for a node or a user.
pub(super) const LEAF_LIFETIME: Duration = Duration::from_secs(825 * DAY_S);
/// The longest validity, a hundred years; the dates of certificates end with the year 9999.
pub(super) const LIFETIME_MAX: Duration = Duration::from_secs(36_500 * DAY_S);
/// Certificates are backdated by this much, for machines whose clocks are behind.
pub(super) const BACKDATED: Duration = Duration::from_secs(DAY_S);

/// The lifetime of the certificate in `file`, or `default` if there is none. `own_name` is how its
/// common name begins if `narad cert` has made it.
pub(super) fn keep(
    file: &Path,
    own_name: &str,
    default: Duration,
    note: &dyn Fn(&str),
) -> Duration {
    let lifetime = read(file, own_name);
    if lifetime.is_none() && file.exists() {
        note(&format!(
            "the lifetime of the old {} could not be read, so the default of {}d applies",
            file.display(),
            default.as_secs() / DAY_S
        ));
    }
    lifetime.unwrap_or(default)
}

fn read(file: &Path, own_name: &str) -> Option<Duration> {
    // A company's file may list the issuers before the leaf. Among authorities, the first counts.
    let chain = File::read(file).ok()?.certificates().ok()?;
    let certificate = chain
        .iter()
        .filter_map(|der| parse_der_certificate(der))
        .min_by_key(|certificate| certificate.is_ca())?;

    let validity = certificate.validity();
    let span_s = validity.not_after.timestamp() - validity.not_before.timestamp();
    let span = Duration::from_secs(u64::try_from(span_s).ok()?);

    // Other tools do not backdate by a day, and may issue certificates for little more than that.
    let is_own = certificate
        .subject()
        .iter_common_name()
        .any(|name| name.as_str().is_ok_and(|name| name.starts_with(own_name)));
    let lifetime = if is_own && span > BACKDATED {
        span - BACKDATED
    } else {
        span
    };
    Some(lifetime.min(LIFETIME_MAX))
}
