//! Removes keys from every text of the archive, and what users have written unless the archive is to have it.
//!
//! The kernel and its tools print keys of IPsec and TCP Fast Open, and the secrets of stable IPv6 addresses.

use base::secret::hide_secrets;
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use super::user_data::{Detail, clean_line};

/// The text that replaces each secret.
const REMOVED: &str = "<removed>";

/// Number of digits of the longest hexadecimal number that is kept in a line with a key. IPsec SPIs, marks and masks
/// have eight digits, and are not secret.
const NUMBER_DIGITS_MAX: usize = 8;

/// First words of lines with a key in the output of `ip xfrm state`.
const KEY_WORDS: [&str; 5] = ["auth", "auth-trunc", "enc", "aead", "comp"];

/// Removes keys from texts.
#[derive(Debug, Default)]
pub(super) struct Scrubber {
    /// Known secrets in all encodings.
    known: Vec<String>,
    pub(super) detail: Detail,
}

impl Scrubber {
    /// Adds a known secret to remove: as text, in hexadecimal and in base64.
    pub(super) fn remove(&mut self, secret: &str) {
        // Skip a short secret, which would match other text by accident.
        if secret.len() < 8 {
            return;
        }
        let hex = hex::encode(secret);
        self.known.extend([
            secret.to_owned(),
            hex.to_uppercase(),
            hex,
            STANDARD_NO_PAD.encode(secret),
            STANDARD.encode(secret),
        ]);
    }

    /// Returns the text without keys.
    pub(super) fn scrub(&self, text: &str) -> String {
        let mut clean = String::with_capacity(text.len());
        let mut is_xfrm = false;
        for line in hide_secrets(text).split_inclusive('\n') {
            // Detect the output of `ip xfrm`, which may or may not start with the command line.
            let is_command = line.starts_with("$ ") && line.contains("xfrm");
            is_xfrm = is_xfrm || is_command || line.trim_start().starts_with("proto esp");
            match self.detail {
                Detail::UserData => push_clean(&mut clean, line, is_xfrm),
                Detail::Own | Detail::Redacted => {
                    push_clean(&mut clean, &clean_line(line), is_xfrm)
                }
            }
        }
        for secret in &self.known {
            if clean.contains(secret) {
                clean = clean.replace(secret, REMOVED);
            }
        }
        clean
    }
}

/// Appends a line without its keys.
fn push_clean(clean: &mut String, line: &str, is_xfrm: bool) {
    let first = line.split_whitespace().next().unwrap_or_default();
    let has_key = KEY_WORDS.contains(&first);
    if has_key || is_xfrm {
        push_without_hex(clean, line, if has_key { 0 } else { NUMBER_DIGITS_MAX });
        return;
    }
    // Remove the values of sysctls such as `net.ipv4.tcp_fastopen_key` and `net.ipv6.conf.eth0.stable_secret`, of
    // WireGuard's `private key: ...`, and of the kernel command line.
    let separator = line.find([':', '=']);
    let name = separator.map_or("", |at| &line[..at]).trim();
    let is_word = !name.contains(char::is_whitespace);
    let is_sysctl = is_word && (name.ends_with("_key") || name.ends_with("_secret"));
    let is_wireguard = ["private key", "preshared key"].contains(&name);
    let is_boot = name.to_ascii_lowercase().ends_with("command line");
    match separator {
        Some(at) if is_sysctl || is_wireguard || is_boot => {
            clean.extend([&line[..=at], " ", REMOVED, "\n"]);
        }
        Some(_) | None => clean.push_str(line),
    }
}

/// Appends a line without hexadecimal numbers of more than `digits_max` digits.
fn push_without_hex(clean: &mut String, line: &str, digits_max: usize) {
    let mut rest = line;
    while let Some(at) = rest.find("0x") {
        let (before, run) = rest.split_at(at + 2);
        let digits = run.bytes().take_while(u8::is_ascii_hexdigit).count();
        clean.push_str(before);
        clean.push_str(if digits > digits_max {
            REMOVED
        } else {
            &run[..digits]
        });
        rest = &run[digits..];
    }
    clean.push_str(rest);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Output of `ip xfrm state`.
    const XFRM: &str = "\
$ ip xfrm state
src 192.0.2.1 dst 192.0.2.2
\tproto esp spi 0x0a0b0c0d reqid 13681891 mode transport
\treplay-window 0 
\taead rfc4106(gcm(aes)) 0x303132333435363738396162636465660a0b0c0d 64
\tanti-replay context: seq 0x0, oseq 0x2a, bitmap 0x00000000
\tmark 0xd0c4e3/0xffffffff 
src 192.0.2.2 dst 192.0.2.1
\tproto esp spi 0x00000301 reqid 13681891 mode transport
\tauth-trunc hmac(sha256) 0x00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff 128
\tauth hmac(md5) 0xdeadbeef
\tenc cbc(des) 0x0123456789abcdef
\tsel src 0.0.0.0/0 dst 0.0.0.0/0 
\tlastused 0x112233445566778899
";

    #[test]
    fn keys_of_ipsec_are_removed() {
        let clean = Scrubber::default().scrub(XFRM);
        for key in [
            "3031323334",
            "0a0b0c0d 64",
            "0011223344",
            "deadbeef",
            "0123456789abcdef",
            "112233445566778899",
        ] {
            assert!(!clean.contains(key), "{key} in {clean}");
        }
        for kept in [
            "spi 0x0a0b0c0d reqid 13681891",
            "aead rfc4106(gcm(aes)) 0x<removed> 64",
            "oseq 0x2a, bitmap 0x00000000",
            "mark 0xd0c4e3/0xffffffff",
        ] {
            assert!(clean.contains(kept), "{kept} not in {clean}");
        }
        // Also without the line of the command.
        let (_, alone) = XFRM.split_once('\n').unwrap();
        assert!(!Scrubber::default().scrub(alone).contains("303132"));
    }

    #[test]
    fn secrets_of_sysctl_wireguard_and_boot_are_removed() {
        let text = "net.ipv4.tcp_fastopen_key = 01234567-89abcdef-01234567-89abcdef\n\
            net.ipv6.conf.eth0.stable_secret = 2001:db8::1\n\
            net.ipv4.tcp_fastopen_blackhole_timeout_sec = 0\n\
            \x20 private key: aGVsbG8=\npublic key: cHVibGlj\n\
            [    0.000000] Command line: root=/dev/vda token=12345678\n";
        let clean = Scrubber::default().scrub(text);
        assert_eq!(
            clean,
            "net.ipv4.tcp_fastopen_key = <removed>\n\
            net.ipv6.conf.eth0.stable_secret = <removed>\n\
            net.ipv4.tcp_fastopen_blackhole_timeout_sec = 0\n\
            \x20 private key: <removed>\npublic key: cHVibGlj\n\
            [    0.000000] Command line: <removed>\n"
        );
    }

    #[test]
    fn known_secrets_are_removed_in_every_encoding() {
        let mut scrubber = Scrubber::default();
        scrubber.remove("token-0123456789");
        let forms = [
            "token-0123456789".to_owned(),
            "746f6b656e2d30313233343536373839".to_owned(),
            "746F6B656E2D30313233343536373839".to_owned(),
            STANDARD.encode("token-0123456789"),
        ];
        for form in forms {
            let clean = scrubber.scrub(&format!("a {form} b"));
            assert!(!clean.contains(&form), "{clean}");
            assert!(clean.starts_with("a <removed>"), "{clean}");
        }
    }

    #[test]
    fn other_texts_are_unchanged() {
        for text in [
            "",
            "no line end",
            "a\n\nb\n",
            "ip saddr 0x20010db800000000 accept\n",
            "-A secret-chain -m comment --comment \"a: b\"\n",
            "  \"key-file\": \"/etc/networkdb/gossip.key\"\n",
        ] {
            assert_eq!(Scrubber::default().scrub(text), text);
        }
    }
}
