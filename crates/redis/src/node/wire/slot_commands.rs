//! Rewrites the commands for a plain Redis server so that they use one hash slot of a cluster.
//!
//! This module prefixes the keys and channels of native commands and the `KEYS` of scripts.
//! `slot_prelude.lua` does the same for the commands inside scripts.

use std::fmt::NumBuffer;
use std::sync::Arc;

use redlockd_engine::mutant;

use super::resp;
use super::scripts::Scripts;
use crate::hash::sha1;

const PORTABILITY: &str = include_str!("../../../../../lua/portability.lua");
const PRELUDE: &str = include_str!("../../../../../lua/slot_prelude.lua");

/// A key that never exists, read to detect that a hash slot is migrating.
///
/// During a migration, Redis refuses every command with a missing key.
pub(in crate::node) const ABSENT_KEY: &str = "redlockd:absent";

/// Returns the prefix of all keys and channels in `slot`, such as `redlockd:{1324}:`.
///
/// The hash tag is the smallest decimal number that hashes to the slot. This is a stored format.
pub fn slot_prefix(slot: u16) -> String {
    let mut digits = NumBuffer::new();
    let tag = (0..u32::MAX)
        .find(|tag| fred::util::redis_keyslot(tag.format_into(&mut digits).as_bytes()) == slot);
    format!("redlockd:{{{}}}:", tag.expect("every slot below 16384 has a hash tag"))
}

/// The way in which the proxy reaches a hash slot.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::node) enum SlotAccess {
    /// On the slot's primary in a Redis Cluster.
    Cluster,
    /// Through an endpoint that looks like one server, without `CLUSTER` and sharded pub/sub.
    Gateway,
}

/// A rewriter that confines Redis commands to one hash slot by prefixing their keys and channels.
pub(in crate::node) struct SlotCommandRewriter {
    pub prefix: String,
    prelude: String,
    /// Two SHA-1 hashes per Lua script: of the original, and of the script with `prelude`
    /// prepended.
    hashes: [(Arc<str>, String); 2],
}

impl SlotCommandRewriter {
    pub(in crate::node) fn new(slot: u16, access: SlotAccess, scripts: &Scripts) -> Self {
        let is_cluster = access == SlotAccess::Cluster;
        let mut prelude =
            format!("{PORTABILITY}local slot, is_cluster = {slot}, {is_cluster}\n{PRELUDE}");
        if mutant!("slot-scans-keep-the-prefix") {
            prelude = prelude.replace("page[2][i] = sub(key, from)", "");
        }
        if mutant!("slot-events-are-broadcast") {
            prelude = prelude
                .replace("'SHARDNUMSUB', prefixed(...)", "first, ...")
                .replace("'SPUBLISH', prefix .. first", "command, first");
        }

        let hashes = [&scripts.batch, &scripts.fast_release]
            .map(|script| (script.hash.clone(), sha1(&[&prelude, script.text].concat())));
        Self { prefix: slot_prefix(slot), prelude, hashes }
    }

    /// Appends the commands in `pipeline` to `out`, confined to the slot. Returns the position of
    /// the `EXEC` command, if there is one.
    ///
    /// # Panics
    ///
    /// Panics if this function does not know which arguments of a command are keys. That is a bug,
    /// because the proxy itself has encoded the pipeline.
    pub(in crate::node) fn rewrite(&self, mut pipeline: &[u8], out: &mut Vec<u8>) -> Option<usize> {
        let mut words = Vec::new();
        let mut exec = None;
        for position in 0.. {
            let Some(count) = take_number(&mut pipeline) else { break };
            words.clear();
            words.extend((0..count).map_while(|_| take_word(&mut pipeline)));

            if exec.is_none() && words[..] == [b"EXEC"] {
                exec = Some(position);
            }
            self.rewrite_command(&words, out);
        }
        exec
    }

    fn rewrite_command(&self, words: &[&[u8]], out: &mut Vec<u8>) {
        match words {
            [b"SET" | b"HSETNX" | b"HINCRBY" | b"HGET", key, rest @ ..] => {
                self.write(out, &words[..1], &[key], false, rest);
            }
            [b"MGET", keys @ ..] => self.write(out, &words[..1], keys, true, &[]),
            [command @ (b"EVAL" | b"EVALSHA"), script, count, rest @ ..] => {
                let (keys, args) = rest.split_at(parse_number(count));
                let text;
                let script = if *command == b"EVAL" {
                    text = [self.prelude.as_bytes(), script].concat();
                    &text[..]
                } else {
                    let known = self.hashes.iter().find(|(plain, _)| plain.as_bytes() == *script);
                    known.expect("only the node's scripts are sent by hash").1.as_bytes()
                };

                let mut digits = NumBuffer::new();
                let count = (keys.len() + 1).format_into(&mut digits).as_bytes();
                self.write(out, &[command, script, count], keys, true, args);
            }
            [b"PUBSUB", b"NUMSUB", channels @ ..] if !mutant!("slot-events-are-broadcast") => {
                self.write(out, &[b"PUBSUB", b"SHARDNUMSUB"], channels, false, &[]);
            }
            [b"TIME" | b"INFO" | b"CONFIG" | b"MULTI" | b"EXEC" | b"PUBSUB", ..] => {
                self.write(out, words, &[], false, &[]);
            }
            _ => panic!("a slot node cannot send {:?}", words.first().copied().map(str::from_utf8)),
        }
    }

    /// Writes one command, adding the slot's prefix to each of `keys`.
    fn write(
        &self,
        out: &mut Vec<u8>,
        head: &[&[u8]],
        keys: &[&[u8]],
        adds_absent: bool,
        tail: &[&[u8]],
    ) {
        let mut absent = ABSENT_KEY;
        // The mutant's key has the same length, because the prelude derives the prefix from it.
        if mutant!("migrating-slot-is-used") {
            absent = "redlockd:member";
        }

        resp::write_array_header(
            out,
            head.len() + keys.len() + usize::from(adds_absent) + tail.len(),
        );
        for word in head {
            resp::write_bulk_string(out, word);
        }
        for key in keys {
            resp::write_joined_string(out, self.prefix.as_bytes(), key);
        }
        if adds_absent {
            resp::write_joined_string(out, self.prefix.as_bytes(), absent.as_bytes());
        }
        for word in tail {
            resp::write_bulk_string(out, word);
        }
    }
}

fn parse_number(digits: &[u8]) -> usize {
    digits.iter().fold(0, |number, digit| 10 * number + usize::from(digit - b'0'))
}

/// Removes a line such as `*3` or `$5` from `input`, and returns its number.
fn take_number(input: &mut &[u8]) -> Option<usize> {
    let end = input.iter().position(|byte| *byte == b'\r')?;
    let number = parse_number(&input[1..end]);
    *input = &input[end + 2..];
    Some(number)
}

/// Removes a bulk string from `input`, and returns its content.
fn take_word<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = take_number(input)?;
    let word = &input[..length];
    *input = &input[length + 2..];
    Some(word)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_prefixes_of_the_default_slots_are_fixed() {
        let expected = ["redlockd:{1324}:", "redlockd:{40460}:", "redlockd:{1587}:"];
        assert_eq!([5_000, 10_500, 16_000].map(slot_prefix), expected);
    }

    #[test]
    fn keys_and_channels_get_the_prefix() {
        let scripts = Scripts::with_hasher(sha1);
        let commands = SlotCommandRewriter::new(5_000, SlotAccess::Cluster, &scripts);
        let encode = |lines: &[&str]| {
            let mut out = Vec::new();
            for line in lines {
                let line = line.replace('@', "redlockd:{1324}:");
                resp::write_command(&mut out, &line.split(' ').collect::<Vec<_>>());
            }
            out
        };
        let (plain, in_slot) = &commands.hashes[1];
        let (call, rewritten_call) = (
            format!("EVALSHA {plain} 2 a b c"),
            format!("EVALSHA {in_slot} 3 @a @b @redlockd:absent c"),
        );
        let pipeline = ["MULTI", "SET {x}\r\n v NX", "EXEC", "MGET a", "PUBSUB NUMSUB w", &call];
        let expected = [
            "MULTI",
            "SET @{x}\r\n v NX",
            "EXEC",
            "MGET @a @redlockd:absent",
            "PUBSUB SHARDNUMSUB @w",
            &rewritten_call,
        ];
        let mut out = Vec::new();
        assert_eq!(commands.rewrite(&encode(&pipeline), &mut out), Some(2));
        assert_eq!(String::from_utf8(out), String::from_utf8(encode(&expected)));
    }

    #[test]
    fn the_prelude_knows_every_command_of_the_scripts() {
        let scripts = Scripts::with_hasher(sha1);
        let text = [scripts.batch.text, scripts.fast_release.text].concat();
        let calls = ["call('", "try('"].into_iter().flat_map(|start| text.split(start).skip(1));
        let commands: Vec<&str> = calls.filter_map(|call| call.split('\'').next()).collect();
        assert!(commands.len() > 50, "the test checked too little: {commands:?}");
        for command in commands {
            assert!(PRELUDE.split([' ', '\'']).any(|word| word == command), "{command}");
        }
    }
}
