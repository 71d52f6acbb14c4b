//! Tests the settings for Redis Cluster and Sentinel, and the default counter.

use std::assert_matches;

use super::*;

const SENTINEL: &str = "redis+sentinel://:pa55@s1,s2,s3/main";

fn from_file(text: &str) -> Layers {
    let mut layers = Layers::default();
    layers.add_file(file(text).path());
    layers
}

#[test]
fn a_cluster_url_is_a_complete_configuration() {
    let layers = layers(&[("nodes.urls", "redis+cluster://u:pa55@a, b:7000?slots=1,2,3")]);
    let config = layers.resolve().unwrap();
    assert_eq!(config.nodes.names, ["slot-1", "slot-2", "slot-3"].map(Arc::from));
    assert_eq!(config.fencing.counter, FencingCounterKind::Quorum);
    let printed = layers.print();
    assert!(
        printed.contains(r#"["redis+cluster://u:***@a:6379,b:7000?slots=1,2,3"]"#),
        "{printed}"
    );
}

#[test]
fn a_counter_url_selects_the_designated_counter_of_its_group() {
    let group = "[groups.eu]\nnodes.urls = \"redis://e\"\n";
    let (designated, quorum) = (FencingCounterKind::Designated, FencingCounterKind::Quorum);
    for (text, expected) in [
        (
            format!("nodes.urls = \"redis://a\"\nfencing.url = \"redis://f\"\n{group}"),
            [designated, quorum],
        ),
        (
            format!("nodes.urls = \"redis://a\"\n{group}fencing.url = \"redis://f\""),
            [quorum, designated],
        ),
    ] {
        let layers = from_file(&text);
        for layers in [from_file(&layers.print()), layers] {
            let config = layers.resolve().unwrap();
            assert_eq!([config.fencing.counter, config.groups[0].fencing.counter], expected);
        }
    }
}

#[test]
fn unusable_combinations_are_refused_without_the_password() {
    let cluster = ("nodes.urls", "redis+cluster://:pa55@a");
    for (settings, cause) in [
        (vec![("nodes.urls", "redis+cluster://:pa55@a,redis://b")], "the only URL"),
        (vec![cluster, ("nodes.names", "x,y,z")], "remove nodes.names"),
        (vec![("fencing.url", cluster.1)], "only in nodes.urls"),
        (vec![("fencing.url", SENTINEL)], "only in nodes.urls"),
        (vec![("nodes.urls", SENTINEL), ("nodes.failover_margin", "9s")], "at least 10s"),
        (vec![("nodes.urls", &format!("{SENTINEL},{SENTINEL}"))], "same service name"),
        (vec![("fencing.counter", "designated"), ("fencing.url", "")], "fencing.url is not set"),
    ] {
        let errors = errors(&settings).join("\n");
        assert!(errors.contains(cause) && !errors.contains("pa55"), "{settings:?}: {errors}");
    }
    assert_eq!(errors(&[("nodes.urls", &format!("redis://a,{SENTINEL},redis://b"))]), [""; 0]);
}

#[test]
fn two_groups_cannot_share_a_cluster() {
    let resolve = |url: &str| {
        let text = format!("nodes.urls = \"redis+cluster://a\"\ngroups.eu.nodes.urls = \"{url}\"");
        from_file(&text).resolve().err().unwrap_or_default()
    };
    for url in ["redis+cluster://b", "redis+cluster://b,a?slots=1"] {
        assert_matches!(&resolve(url)[..], [error] if error.0.contains("its own Redis Cluster"),
            "{url}");
    }
    assert_eq!(resolve("redis+cluster://b?slots=1"), []);
}

#[test]
fn a_sentinel_group_needs_its_own_margin_to_be_long_enough() {
    let resolve = |default: &str, own: &str| {
        ProxyConfig::resolve(&from_file(&format!(
            "nodes = {{ urls = 'redis://a', failover_margin = '{default}' }}\n\
             groups.eu.nodes = {{ urls = '{SENTINEL}', failover_margin = '{own}' }}"
        )))
    };
    for (own, cause) in [("9s", "at least 10s"), ("soon", "must be a duration")] {
        let errors = resolve("30s", own).err().unwrap();
        assert!(errors[0].0.starts_with("groups.eu") && errors[0].0.contains(cause), "{errors:?}");
    }
    let groups = resolve("0s", "10s").unwrap().each_group();
    let margins = groups.iter().map(|group| group.nodes.failover_margin.as_secs());
    assert_eq!(Vec::from_iter(margins), [0, 10]);
}
