//! Recognizes common mistakes in Redis URLs and credentials.
//!
//! No message quotes the input, because any part of a malformed URL might belong to the password.

use std::borrow::Cow;

use super::ServerAddress;

/// Removes credentials that a list of hosts repeats, as in `u:pw@h1,u:pw@h2`.
///
/// Fails for text that would otherwise parse with a host as a part of the password.
pub(super) fn normalize_credentials(url: &str) -> Result<Cow<'_, str>, String> {
    let Some((scheme, rest)) = url.split_once("://") else { return Ok(url.into()) };
    let authority = &rest[..rest.find(['/', '?', '#']).unwrap_or(rest.len())];
    if authority.split(',').any(has_cluster_bus_port) {
        return Err(
            "a host of the Redis URL has the form host:port@port of CLUSTER NODES; remove \
                    the @ and the second port"
                .to_owned(),
        );
    }

    let Some((credentials, hosts)) = authority.split_once('@') else { return Ok(url.into()) };
    let merged = hosts.replace(&format!(",{credentials}@"), ",");
    let user = credentials.split(':').next().unwrap_or_default();
    let later_credentials = merged.rsplit_once('@').map_or("", |(before, _)| before);
    if later_credentials.contains(&format!(",{user}:")) {
        return Err("the hosts of the Redis URL have different credentials; write one user and \
                    password, before the first host"
            .to_owned());
    }

    if merged == hosts {
        return Ok(url.into());
    }
    Ok(format!("{scheme}://{credentials}@{merged}{}", &rest[authority.len()..]).into())
}

fn has_cluster_bus_port(host: &str) -> bool {
    let ports = host.trim().rsplit_once(':').and_then(|(_, ports)| ports.split_once('@'));
    ports.is_some_and(|(port, bus_port)| is_number(port) && is_number(bus_port))
}

fn is_number(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Adds the most likely cause and its remedy to the `error` for `url`.
pub(super) fn explain(error: &str, url: &str) -> String {
    let address = url.rsplit('@').next().unwrap_or_default();
    if url.starts_with(['"', '\'', '\u{201c}', '\u{2018}', '[']) {
        "the Redis URL starts with a quotation mark or a bracket; remove them, and separate \
         several URLs with commas"
            .to_owned()
    } else if address.contains('$') {
        "the Redis URL contains a $; redlockd does not expand variables, so write the value itself"
            .to_owned()
    } else if address.contains(|character: char| character == ';' || character.is_whitespace()) {
        format!("{error}. The URL contains a space or a semicolon; separate hosts with commas")
    } else if url.contains('@') {
        format!(
            "{error}. Special characters in the user name or password must be percent-encoded: \
             write / ? # % @ as %2F %3F %23 %25 %40"
        )
    } else {
        error.to_owned()
    }
}

impl ServerAddress {
    /// Returns a likely reason for a rejected login, or `None` if the credentials look normal.
    pub(in crate::node) fn login_hint(&self, password: Option<&str>) -> Option<&'static str> {
        match password {
            Some(password) if password.trim() != password => {
                Some("the password starts or ends with whitespace, which is sent as a part of it")
            }
            None if self.username.is_some() => Some(
                "the URL has a user name but no password; a password needs a colon before it, as \
                 in redis://:PASSWORD@host",
            ),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::super::Password;
    use super::*;

    #[test]
    fn repeated_credentials_keep_every_host() {
        for (repeated, plain) in [
            ("redis+cluster://u:pw@a,u:pw@b:7", "redis+cluster://u:pw@a,b:7"),
            ("redis+cluster://:pw@a,b,:pw@c?slots=1", "redis+cluster://:pw@a,b,c?slots=1"),
            ("redis+sentinel://u:pw@a,u:pw@b,u:pw@c/main", "redis+sentinel://u:pw@a,b,c/main"),
        ] {
            let expected = ServerAddress::parse_nodes(plain).unwrap();
            assert_eq!(ServerAddress::parse_nodes(repeated), Ok(expected), "{repeated}");
        }
    }

    #[test]
    fn errors_name_the_mistake_and_omit_the_password() {
        for (url, cause) in [
            ("redis+cluster://u:pa55@a,u:other@b", "different credentials"),
            ("redis://u:pa55@a,u:pa55@b", "neither a hostname"),
            ("redis+cluster://a:6379@16379", "CLUSTER NODES"),
            ("redis+cluster://u:pa55@a:6379@16379,b:6379", "CLUSTER NODES"),
            ("redis://a:6379@16379", "CLUSTER NODES"),
            ("redis://${REDIS_HOST}", "variables"),
            ("redis://:pa55@a:$PORT", "variables"),
            ("redis+cluster://$HOSTS", "variables"),
            ("redis+cluster://:pa55@a:1 b:2", "commas"),
            ("redis+cluster://a:1;b:2", "commas"),
            ("redis://a;b", "commas"),
            ("\"redis://:pa55@a\"", "quotation mark"),
            ("['redis+cluster://a'", "quotation mark"),
        ] {
            let error = ServerAddress::parse_nodes(url).unwrap_err();
            assert!(error.contains(cause) && !error.contains("pa55"), "{url}: {error}");
        }
    }

    #[test]
    fn a_lone_user_name_is_masked_because_it_may_be_a_password() {
        for url in ["redis://pa55@a", "redis+cluster://pa55@a", "redis+unix://pa55@/socket"] {
            let address = ServerAddress::parse_nodes(url).unwrap().remove(0);
            assert!(!format!("{address} {address:?}").contains("pa55"), "{url}");
            assert!(address.login_hint(None).unwrap().contains("colon"), "{url}");
        }
    }

    #[test]
    fn whitespace_around_a_password_is_named() {
        let hint = |url| {
            let address = ServerAddress::parse(url).unwrap();
            let password = address.password.as_ref().map(|password| password.read().unwrap());
            address.login_hint(password.as_deref())
        };
        assert!(hint("redis://:pw%20@a").unwrap().contains("whitespace"));
        assert_eq!([hint("redis://u:p%20w@a"), hint("redis://a")], [None, None]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn separators_in_a_password_stay_in_it(
            scheme in "redis|redis\\+cluster",
            password in "[ab1,;:@$]{1,8}",
        ) {
            let nodes = ServerAddress::parse_nodes(&format!("{scheme}://user:{password}@host"));
            prop_assume!(!password.split(',').any(has_cluster_bus_port));
            prop_assert_eq!(&nodes.unwrap()[0].password, &Some(Password::Text(password.into())));
        }
    }
}
