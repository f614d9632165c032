//! Tests for the decryption and rejection of packets and frames.

use super::*;

const OLD: &str = "AQEBAQEBAQEBAQEBAQEBAQ==";
const NEW: &str = "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=";
const OTHER: &str = "AwMDAwMDAwMDAwMDAwMDAwMDAwMDAwMD";

fn dc(name: &str) -> PoolLabel {
    PoolLabel::lan(&DatacenterName::new(name).unwrap())
}

fn new_crypto(label: PoolLabel, keys: &[&str]) -> GossipCrypto {
    let keyring = (!keys.is_empty()).then(|| Keyring::from_keys(keys.iter().copied()).unwrap());
    GossipCrypto::new(label, keyring)
}

#[test]
fn packet_decrypts_with_any_installed_key() {
    for keys in [&[][..], &[OLD], &[NEW], &[OTHER]] {
        let one = new_crypto(dc("dc1"), keys);
        let two = new_crypto(dc("dc1"), keys);
        assert_eq!(two.open_packet(&one.seal_packet(b"hello")), Ok(b"hello".to_vec()));
    }
    let one = new_crypto(dc("dc1"), &[NEW, OLD]);
    let two = new_crypto(dc("dc1"), &[OLD, NEW]);
    assert_eq!(two.open_packet(&one.seal_packet(b"hello")), Ok(b"hello".to_vec()), "in the middle of a rotation");
    let packet = one.seal_packet(b"secret words");
    assert!(!packet.windows(6).any(|part| part == b"secret"));
    assert_ne!(packet, one.seal_packet(b"secret words"), "each has a nonce of its own");
}

#[test]
fn forged_packets_are_refused() {
    let ours = new_crypto(dc("dc1"), &[OLD]);
    let theirs = new_crypto(dc("dc1"), &[NEW]);
    assert_eq!(ours.open_packet(&theirs.seal_packet(b"x")), Err(GossipRefusal::Undecryptable));
    assert_eq!(ours.open_packet(&new_crypto(dc("dc1"), &[]).seal_packet(b"x")), Err(GossipRefusal::Plaintext));
    assert_eq!(
        new_crypto(dc("dc1"), &[]).open_packet(&ours.seal_packet(b"x")),
        Err(GossipRefusal::UnexpectedEncryption)
    );
    assert_eq!(ours.open_packet(&new_crypto(dc("dc2"), &[OLD]).seal_packet(b"x")), Err(GossipRefusal::OtherTag));

    let packet = ours.seal_packet(b"hello");
    for length in 0..packet.len() {
        assert!(ours.open_packet(&packet[..length]).is_err(), "cut to {length}");
    }

    for at in 0..packet.len() {
        let mut forged = packet.to_vec();
        forged[at] ^= 1;
        assert!(ours.open_packet(&forged).is_err(), "changed at {at}");
    }
}

#[test]
fn pool_label_is_authenticated() {
    let ours = new_crypto(dc("dc1"), &[OLD]);
    let theirs = new_crypto(dc("dc2"), &[OLD]);
    let mut forged = theirs.seal_packet(b"x").to_vec();
    forged[2..6].copy_from_slice(&ours.seal_packet(b"x")[2..6]);
    assert_eq!(ours.open_packet(&forged), Err(GossipRefusal::Undecryptable));
}

#[test]
fn response_is_bound_to_request_nonce() {
    let one = new_crypto(dc("dc1"), &[OLD]);
    let two = new_crypto(dc("dc1"), &[OLD]);
    let (request, nonce) = one.seal_request(b"question");
    let opened = two.open_request(&request).ok().unwrap();
    assert_eq!(opened.body, b"question");
    let response = two.seal_response(&opened.envelope, b"answer");
    assert_eq!(one.open_response(nonce, &response), Ok(b"answer".to_vec()));
    let (_, other) = one.seal_request(b"another question");
    assert_eq!(one.open_response(other, &response), Err(GossipRefusal::Undecryptable), "a replayed response");
    assert!(one.open_request(&response).is_err(), "sent back as a request");
    assert!(one.open_response(nonce, &request).is_err());
}

#[test]
fn response_is_encrypted_with_key_of_request() {
    let outdated = new_crypto(dc("dc1"), &[OLD]);
    let rotated = new_crypto(dc("dc1"), &[NEW, OLD]);
    let (request, nonce) = outdated.seal_request(b"question");
    let opened = rotated.open_request(&request).ok().unwrap();
    assert!(opened.envelope.old_key);
    assert_eq!(
        outdated.open_response(nonce, &rotated.seal_response(&opened.envelope, b"answer")),
        Ok(b"answer".to_vec())
    );
}

#[test]
fn key_removal_never_causes_plaintext_response() {
    let outdated = new_crypto(dc("dc1"), &[OLD]);
    let rotated = new_crypto(dc("dc1"), &[NEW, OLD]);
    let (request, nonce) = outdated.seal_request(b"question");
    let opened = rotated.open_request(&request).ok().unwrap();
    rotated.set_keyring(Keyring::new(NEW).unwrap());
    let response = rotated.seal_response(&opened.envelope, b"secret words");
    assert!(!response.windows(6).any(|part| part == b"secret"));
    let reported = GossipRefusal::RefusedByOther(GossipRefusal::Undecryptable.to_string());
    assert_eq!(outdated.open_response(nonce, &response), Err(reported));
}

#[test]
fn datacenter_mismatch_is_reported_on_both_sides() {
    let ours = new_crypto(dc("dc1"), &[OLD]);
    let theirs = new_crypto(dc("dc2"), &[OLD]);
    let (request, nonce) = theirs.seal_request(b"question");
    let refusal = ours.open_request(&request).err().unwrap();
    assert!(refusal.to_string().contains("this agent is in datacenter 'dc1', the other in 'dc2'"), "{refusal}");
    let reported = theirs.open_response(nonce, &ours.encode_refusal(&refusal)).unwrap_err().to_string();
    assert!(reported.contains("this agent is in datacenter 'dc2', the other in 'dc1'"), "{reported}");
}

#[test]
fn plaintext_rejection_reason_is_sanitized() {
    let ours = new_crypto(dc("dc1"), &[OLD]);
    let (_, nonce) = ours.seal_request(b"question");
    let evil = GossipRefusal::RefusedByOther(format!("\u{1b}[2J{}", "x".repeat(10_000)));
    let reported = ours.open_response(nonce, &ours.encode_refusal(&evil)).unwrap_err().to_string();
    assert!(reported.len() <= REASON_BYTES_MAX && !reported.contains('\u{1b}'));
    assert_eq!(ours.open_response(nonce, &[VERSION, REFUSAL]), Err(GossipRefusal::RefusedByOther(String::new())));
    assert_eq!(ours.open_request(&[9, 0, 0, 0]).err(), Some(GossipRefusal::Version(9)));
}

#[test]
fn members_in_adjacent_stages_understand_each_other() {
    let staged = |stage| new_crypto(dc("dc1"), &[OLD]).with_stage(stage);
    let rollout = [
        new_crypto(dc("dc1"), &[]),
        staged(EncryptionStage::SendsPlaintext),
        staged(EncryptionStage::AcceptsPlaintext),
        staged(EncryptionStage::Enforced),
    ];

    for pair in rollout.windows(2) {
        for (from, to) in [(&pair[0], &pair[1]), (&pair[1], &pair[0])] {
            assert_eq!(to.open_packet(&from.seal_packet(b"x")), Ok(b"x".to_vec()));
            assert_eq!(to.open_proof(&from.seal_proof(b"x")), Ok(b"x".to_vec()));
            let (request, nonce) = from.seal_request(b"x");
            let response = to.seal_response(&to.open_request(&request).unwrap().envelope, b"y");
            assert_eq!(from.open_response(nonce, &response), Ok(b"y".to_vec()));
        }
    }
    assert_eq!(rollout[3].open_packet(&rollout[1].seal_packet(b"x")), Err(GossipRefusal::Plaintext));
}

#[test]
fn keys_never_travel_in_plaintext() {
    let foreign = new_crypto(dc("dc1"), &[]);
    let member = new_crypto(dc("dc1"), &[OLD]).with_stage(EncryptionStage::SendsPlaintext);
    assert!(foreign.open_request(&member.seal_keyring_request(b"x").0).is_err());
    assert!(foreign.open_proof(&member.seal_keyring_proof(b"x")).is_err());
    assert_eq!(member.open_keyring_proof(&foreign.seal_proof(b"x")), Err(GossipRefusal::Plaintext));

    // A forged response could otherwise offer keys to a member that encrypts.
    let member = member.with_stage(EncryptionStage::AcceptsPlaintext);
    let forged = foreign.seal_response(&foreign.open_request(&foreign.seal_request(b"x").0).unwrap().envelope, b"y");
    assert_eq!(member.open_response(member.seal_request(b"x").1, &forged), Err(GossipRefusal::Plaintext));
}
