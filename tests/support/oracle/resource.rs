//! The resource that test clients protect with locks and fencing tokens.

use std::collections::BTreeMap;

use redlockd_engine::fencing::Token;

/// One register per lock name. The registers check tokens and store no data.
///
/// They follow the rules of the Rust client's `FencedRegister`. The simulation does not depend on
/// that crate, so that a change to the client discards none of its results.
#[derive(Debug, Default)]
pub struct FencedRegisters {
    names: BTreeMap<String, AcceptedTokens>,
}

#[derive(Debug, Default)]
struct AcceptedTokens {
    /// The highest token of any read or write.
    highest: Option<Token>,
    /// The token of the latest write.
    written: Option<Token>,
}

impl FencedRegisters {
    /// Writes with `token` and returns whether the register accepted it.
    pub fn write(&mut self, name: &str, token: Token) -> bool {
        let accepted = self.names.entry(name.to_owned()).or_default();
        if Some(token) < accepted.highest {
            return false;
        }

        *accepted = AcceptedTokens { highest: Some(token), written: Some(token) };
        true
    }

    /// Reads with `token` and returns whether the register accepted it.
    pub fn read(&mut self, name: &str, token: Token) -> bool {
        let accepted = self.names.entry(name.to_owned()).or_default();
        if Some(token) < accepted.written {
            return false;
        }

        accepted.highest = accepted.highest.max(Some(token));
        true
    }
}
