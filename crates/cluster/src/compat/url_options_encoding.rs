//! Converts between [`UrlOptions`] and the released [`RedisAddress`], which cannot gain fields.
//!
//! Options that differ from the defaults precede the `host` of a TCP transport, as in
//! `?true?16383?HOST`.

use crate::node::address::{RedisAddress, Transport, UrlOptions};

/// Splits an encoded host. Returns `None` if it has no options.
fn decode(host: &str) -> Option<(UrlOptions, &str)> {
    let (skips_verification, rest) = host.strip_prefix('?')?.split_once('?')?;
    let (slot, host) = rest.split_once('?')?;
    let options =
        UrlOptions { skips_verification: skips_verification == "true", slot: slot.parse().ok() };
    Some((options, host))
}

impl RedisAddress {
    /// Returns the settings in the URL's query.
    #[doc(hidden)]
    pub fn options(&self) -> UrlOptions {
        match &self.transport {
            Transport::Tcp { host, .. } => decode(host).unwrap_or_default().0,
            Transport::Unix { .. } => UrlOptions::default(),
        }
    }

    /// Returns the endpoint to connect to, which is `transport` without the encoded options.
    #[doc(hidden)]
    pub fn endpoint(&self) -> Transport {
        let mut transport = self.transport.clone();
        if let Transport::Tcp { host, .. } = &mut transport
            && let Some((_, plain)) = decode(host)
        {
            *host = plain.to_owned();
        }
        transport
    }

    pub(crate) fn set_options(&mut self, options: UrlOptions) {
        self.transport = self.endpoint();
        if let Transport::Tcp { host, .. } = &mut self.transport
            && options != UrlOptions::default()
        {
            let slot = options.slot.map(|slot| slot.to_string()).unwrap_or_default();
            *host = format!("?{}?{slot}?{host}", options.skips_verification);
        }
    }
}
