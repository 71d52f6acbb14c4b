//! Opaque pagination tokens for `List`, which let proxies stay stateless between pages.
//!
//! A token is the unpadded URL-safe base64 of a format version byte, the lock name after which the
//! next page starts, and a CRC-32 of both. The checksum keeps a corrupted token from being read as
//! another position. In version 2, for unordered listings, the name is replaced by a CRC-32 of the
//! prefix and the position of the scan.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use redlockd_engine::inspection::listing_progress::ListingPosition;
use redlockd_engine::lease::{LockName, NamePrefix};

const VERSION: u8 = 1;
const UNORDERED_VERSION: u8 = 2;

/// Returns the token for the page that starts after `name`.
pub fn encode(name: &LockName) -> String {
    with_checksum([&[VERSION], name.as_str().as_bytes()].concat())
}

/// Returns the token for the page of an unordered listing of `prefix` that starts at `position`.
pub(super) fn encode_unordered(prefix: &NamePrefix, position: &ListingPosition) -> String {
    with_checksum([unordered_header(prefix), position.to_string().into_bytes()].concat())
}

/// Decodes a token that [`encode_unordered`] produced for `prefix`. Returns `None` for any other
/// text.
pub(super) fn decode_unordered(prefix: &NamePrefix, text: &str) -> Option<ListingPosition> {
    let payload = verify_checksum(text)?;
    let position = payload.strip_prefix(&*unordered_header(prefix))?;
    ListingPosition::parse(std::str::from_utf8(position).ok()?)
}

fn unordered_header(prefix: &NamePrefix) -> Vec<u8> {
    [&[UNORDERED_VERSION][..], &crc32fast::hash(prefix.as_str().as_bytes()).to_be_bytes()].concat()
}

fn with_checksum(mut bytes: Vec<u8>) -> String {
    bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
    URL_SAFE_NO_PAD.encode(bytes)
}

/// Decodes a token produced by [`encode`]. The error describes why the token is invalid.
pub fn decode(text: &str) -> Result<LockName, String> {
    let bytes = verify_checksum(text).ok_or(
        "the value is not a valid page token and may be truncated or modified; pass the exact \
         next_page_token that List returned",
    )?;

    let name = match bytes.split_first() {
        Some((&VERSION, name)) => {
            std::str::from_utf8(name).ok().and_then(|name| LockName::new(name).ok())
        }
        Some((&UNORDERED_VERSION, _)) => {
            return Err(
                "the page token belongs to an unordered listing; set `unordered` and use the same \
                 prefix for every page"
                    .to_owned(),
            );
        }
        _ => None,
    };
    name.ok_or_else(|| {
        "the page token has an unsupported version; restart the listing from the first page"
            .to_owned()
    })
}

/// Decodes the base64 and returns the payload if its checksum matches.
fn verify_checksum(text: &str) -> Option<Vec<u8>> {
    let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
    let checksum: [u8; 4] = bytes.split_off(bytes.len().checked_sub(4)?).try_into().ok()?;
    if crc32fast::hash(&bytes).to_be_bytes() == checksum { Some(bytes) } else { None }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tokens_round_trip_and_corruption_is_detected(name in "[^\\p{C}]{1,60}", at: usize, to in "[A-Za-z0-9_-]") {
            prop_assume!(LockName::new(&name).is_ok());
            let name = LockName::new(&name).unwrap();
            let good = encode(&name);
            prop_assert_eq!(decode(&good), Ok(name));
            let at = at % good.len();
            let changed = format!("{}{to}{}", &good[..at], &good[at + 1..]);
            prop_assert!(changed == good || decode(&changed).is_err());
            prop_assert!(decode(&good[..at]).is_err());
        }

        #[test]
        fn arbitrary_input_is_rejected_without_a_panic(text in ".{0,40}") {
            prop_assert!(decode(&text).is_err());
        }
    }

    #[test]
    fn an_unordered_token_is_valid_only_for_its_prefix_and_order() {
        let [prefix, other] = ["a", "ab"].map(|prefix| NamePrefix::new(prefix).unwrap());
        let position = ListingPosition::parse("7 1 0,9,40,1,1,1;").unwrap();
        let token = encode_unordered(&prefix, &position);
        assert_eq!(
            [decode_unordered(&prefix, &token), decode_unordered(&other, &token)],
            [Some(position), None]
        );
        assert!(decode(&token).unwrap_err().contains("set `unordered`"));
    }

    #[test]
    fn an_unknown_version_is_reported() {
        let mut bytes = b"\x03orders/42".to_vec();
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        assert!(decode(&URL_SAFE_NO_PAD.encode(bytes)).unwrap_err().contains("version"));
        assert!(decode("").unwrap_err().contains("not a valid page token"));
    }
}
