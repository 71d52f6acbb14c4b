//! Tests of the node operations for wait queue reports and lease metadata.

use std::sync::Arc;

use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::Operation;
use redlockd_redis::node::calls::notes;

use super::*;

fn write_report(key: &str, text: &str) -> Operation {
    notes::write_listed(key.into(), text.into(), HALF_MS, "redlockd:waits".into()).into()
}

fn write_metadata(line: &str, before: Option<&str>) -> Operation {
    let key = format!("about:{}", &line[..1]).into();
    match before {
        None => notes::write(key, line.into(), HALF_MS).into(),
        Some(before) => notes::renew(key, line.into(), HALF_MS, before.into()).into(),
    }
}

async fn read(node: &mut NodeUnderTest, keys: &[&str]) -> Vec<String> {
    let keys: Vec<Arc<str>> = keys.iter().map(|key| Arc::from(*key)).collect();
    let notes = node.send(notes::read(&keys)).await;

    notes
        .iter()
        .filter(|(text, _)| !text.is_empty())
        .for_each(|(_, left)| assert_ttl_about(Some(*left), Some(HALF_MS)));
    notes.into_iter().map(|(text, _)| text.to_string()).collect()
}

#[tokio::test]
async fn queue_reports_are_listed_until_they_expire() {
    on_every_node(async |node| {
        let list = ["redlockd:waits"];
        assert_eq!(read(node, &list).await, [""]);

        for (key, text) in [("w:1", "one\ttwo\n"), ("w:2", "x"), ("w:1", "again\n")] {
            assert_eq!(node.one(write_report(key, text)).await, Reply::Yes);
        }
        assert_eq!(read(node, &list).await, ["w:2\nw:1"]);
        assert_eq!(read(node, &["w:1", "w:0", "w:2"]).await, ["again\n", "", "x"]);

        node.send(notes::write_listed("w:2".into(), "z".into(), 1, list[0].into())).await;
        let read_report = notes::read(&["w:2".into()]).into();
        node.until(read_report, &Reply::Notes(vec![("".into(), 0)])).await;

        node.one(write_report("w:3", "y")).await;
        assert_eq!(read(node, &list).await, ["w:1\nw:3"], "the others are over");
    })
    .await;
}

#[tokio::test]
async fn a_leases_reason_survives_metadata_rewrites_and_adoption() {
    on_every_node(async |node| {
        assert_eq!(node.one(write_metadata("a one\nwhy", None)).await, Reply::Yes);
        node.one(write_metadata("a two", None)).await;
        assert_eq!(read(node, &["about:a"]).await, ["a two\nwhy"]);

        node.one(write_metadata("b", Some("about:a"))).await;
        node.one(write_metadata("c", Some("about:x"))).await;
        assert_eq!(read(node, &["about:b", "about:c"]).await, ["b\nwhy", "c"]);
        assert_eq!(
            read(node, &["about:a:renewed", "about:b:renewed"]).await,
            [String::new(), HALF_MS.to_string()]
        );
    })
    .await;
}

#[tokio::test]
async fn a_deletion_removes_only_the_given_notes() {
    on_every_node(async |node| {
        for line in ["a", "b", "c"] {
            node.one(write_metadata(line, None)).await;
        }

        node.send(notes::delete(&[])).await;
        node.send(notes::delete(&["about:a".into(), "about:c".into()])).await;

        assert_eq!(read(node, &["about:a", "about:b", "about:c"]).await, ["", "b", ""]);
    })
    .await;
}
