//! Tests of the node operations for wait queue reports and lease metadata.

use std::sync::Arc;

use redlockd_engine::voting::reply::Reply;
use redlockd_redis::node::Operation;
use redlockd_redis::node::operation::pack;

use super::*;

fn write_report(key: &str, text: &str) -> Operation {
    Operation::WriteNote {
        key: key.into(),
        text: text.into(),
        ms: HALF_MS,
        list: "redlockd:waits".into(),
    }
}

fn write_metadata(line: &str, before: Option<&str>) -> Operation {
    Operation::WriteMetadata {
        key: format!("about:{}", &line[..1]).into(),
        line: line.into(),
        ms: HALF_MS,
        before: before.map(Into::into),
    }
}

async fn read(node: &mut NodeUnderTest, keys: &[&str]) -> Vec<String> {
    let keys: Vec<Arc<str>> = keys.iter().map(|key| Arc::from(*key)).collect();
    let reply = node.one(Operation::ReadNotes { key: keys[0].clone(), keys: pack(&keys) }).await;
    let Reply::Notes(notes) = reply else { panic!("{reply:?}") };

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

        let short_lived = Operation::WriteNote {
            key: "w:2".into(),
            text: "z".into(),
            ms: 1,
            list: list[0].into(),
        };
        node.one(short_lived).await;
        let key: Arc<str> = "w:2".into();
        let read_report = Operation::ReadNotes { keys: pack([&key]), key };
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
