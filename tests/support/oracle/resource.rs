//! The resource that test clients protect with locks and fencing tokens.

use std::collections::BTreeMap;

use redlock_client::fenced::FencedRegister;
use redlockd_engine::fencing::Token;

/// One `FencedRegister` per lock name. The registers check tokens and store no data.
#[derive(Debug, Default)]
pub struct FencedRegisters {
    names: BTreeMap<String, FencedRegister<()>>,
}

impl FencedRegisters {
    /// Writes with `token` and returns whether the register accepted it.
    pub fn write(&mut self, name: &str, token: Token) -> bool {
        let register = self.names.entry(name.to_owned()).or_insert_with(|| FencedRegister::new(()));
        register.write(token, ()).is_ok()
    }

    /// Reads with `token` and returns whether the register accepted it.
    pub fn read(&mut self, name: &str, token: Token) -> bool {
        self.names
            .entry(name.to_owned())
            .or_insert_with(|| FencedRegister::new(()))
            .read(token)
            .is_ok()
    }
}
