//! Parses the parts of a Redis URL that providers and other clients spell in several ways.

/// The query parameters that turn certificate verification off or on, each with its values for off
/// and for on. They are those of redis-py, go-redis and Lettuce.
const VERIFICATION_PARAMETERS: [(&str, &[&str], &[&str]); 3] = [
    ("ssl_cert_reqs", &["none", "cert_none"], &["required", "cert_required"]),
    ("skip_verify", &["true", "1"], &["false", "0"]),
    ("verifypeer", &["none", "false"], &["full", "true"]),
];

/// The settings of a Redis URL besides its server, database and credentials.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UrlOptions {
    /// Whether TLS accepts any certificate.
    pub skips_verification: bool,
    /// The hash slot that has all keys, for a sharded database behind a fixed address.
    pub slot: Option<u16>,
}

/// Returns `url` with a `redis` scheme and without its TLS options, and whether those options turn
/// certificate verification off.
pub(super) fn normalize(url: &str) -> Result<(String, bool), String> {
    let url = match url.split_at_checked("valkey".len()) {
        Some((product, rest)) if product.eq_ignore_ascii_case("valkey") => format!("redis{rest}"),
        _ => url.to_owned(),
    };

    // redis-rs uses a fragment.
    let (url, mut choices) = match url.strip_suffix("#insecure") {
        Some(url) => (url, vec![true]),
        None => (&*url, Vec::new()),
    };

    let (mut normalized, query) = match split_query(url) {
        Some((start, query)) => (start.to_owned(), Vec::from_iter(query.split('&'))),
        None => (url.to_owned(), Vec::new()),
    };
    let mut separator = '?';
    for parameter in query {
        match skips_verification(parameter)? {
            Some(choice) => choices.push(choice),
            None => {
                normalized.push(separator);
                normalized.push_str(parameter);
                separator = '&';
            }
        }
    }

    if choices.contains(&true) && choices.contains(&false) {
        return Err("the Redis URL turns certificate verification both off and on".to_owned());
    }
    if !choices.is_empty() && !normalized.to_ascii_lowercase().starts_with("rediss") {
        return Err("the Redis URL has a TLS option, but no TLS; start it with rediss".to_owned());
    }
    Ok((normalized, choices.contains(&true)))
}

/// Splits `url` at the `?` of its query. A `?` before the host belongs to a mistyped password.
pub(super) fn split_query(url: &str) -> Option<(&str, &str)> {
    url.split_once('?').filter(|(_, query)| !query.contains('@'))
}

/// Returns whether `parameter` turns verification off, or `None` if it has another subject.
fn skips_verification(parameter: &str) -> Result<Option<bool>, String> {
    let parameter = parameter.to_ascii_lowercase();
    let (name, value) = parameter.split_once('=').unwrap_or((&parameter, ""));
    let Some((name, off, on)) = VERIFICATION_PARAMETERS.iter().find(|(known, ..)| *known == name)
    else {
        return Ok(None);
    };

    if !off.contains(&value) && !on.contains(&value) {
        return Err(format!("?{name}= in the Redis URL must be {} or {}", off[0], on[0]));
    }
    Ok(Some(off.contains(&value)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::node::address::ServerAddress;

    fn parsed(url: &str) -> Result<String, String> {
        ServerAddress::parse_nodes(url).map(|nodes| nodes[0].to_string())
    }

    #[test]
    fn each_spelling_gives_the_canonical_url() {
        for (url, canonical) in [
            ("valkey://h", "redis://h:6379"),
            ("valkeys://u:p@h:1/2", "rediss://u:***@h:1/2"),
            ("valkey+unix:///s?db=1", "redis+unix:///s?db=1"),
            ("rediss://h:1?ssl_cert_reqs=required", "rediss://h:1"),
            ("rediss://h:1/0?ssl_cert_reqs=CERT_NONE", "rediss://h:1?ssl_cert_reqs=none"),
            ("rediss://h:1/#insecure", "rediss://h:1?ssl_cert_reqs=none"),
            ("rediss://[::1]:1/3?skip_verify=true", "rediss://[::1]:1/3?ssl_cert_reqs=none"),
            ("rediss://h:1?verifyPeer=NONE&slots=7", "rediss://h:1?slots=7&ssl_cert_reqs=none"),
            ("redis://h:1?slots=16383", "redis://h:1?slots=16383"),
            (
                "valkeys+cluster://a:1?slots=1,2#insecure",
                "rediss+cluster://a:1?slots=1,2&ssl_cert_reqs=none",
            ),
        ] {
            assert_eq!(parsed(url).as_deref(), Ok(canonical), "{url}");
        }
    }

    #[test]
    fn errors_name_the_cause_and_omit_the_password() {
        for (url, cause) in [
            ("redis://:pa55@h?ssl_cert_reqs=none", "no TLS"),
            ("rediss://h?ssl_cert_reqs=pa55", "none or required"),
            ("rediss://h?ssl_cert_reqs=required#insecure", "off and on"),
            ("rediss://u:1?ssl_cert_reqs=none&pa55@h", "percent-encoded"),
            ("rediss://h?password=pa55", "unsupported query"),
            ("redis://:pa55@h?slots=1,2", "one slot"),
            ("redis://:pa55@h?slots=16384", "0 to 16383"),
            ("redis+unix:///s?slots=1", "query"),
        ] {
            let error = parsed(url).unwrap_err();
            assert!(error.contains(cause) && !error.contains("pa55"), "{url}: {error}");
        }
    }

    #[test]
    fn a_sentinel_login_keeps_the_options() {
        let mut nodes = ServerAddress::parse_nodes("rediss+sentinel://a,b,c/m#insecure").unwrap();
        nodes[0].set_sentinel_login(Some("watcher".into()), None);
        assert!(nodes[0].options.skips_verification);
        assert_eq!(nodes[0].label(), "m");
    }

    proptest! {
        #[test]
        fn a_parsed_url_parses_again_to_the_same_nodes(
            url in "(redis|valkey)s?(\\+cluster)?://h(/1)?(\\?(slots=1|skip_verify=[01é]))?(&slots=2|&verifyPeer=NONE|#insecure){0,2}"
        ) {
            if let Ok(nodes) = ServerAddress::parse_nodes(&url) {
                prop_assert_eq!(ServerAddress::parse_nodes(&nodes[0].to_string()), Ok(nodes));
            }
        }
    }
}
