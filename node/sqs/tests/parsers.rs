//! The parsers at their bounds, and on random changes of the fuzzers' corpus.

use narad_core::ids::WallMs;
use narad_sqs::error::Kind;
use narad_sqs::fuzz;
use narad_sqs::request::Request;
use narad_sqs::signature::{DayKey, Head, Signature, time_text};
use rand::{Rng, SeedableRng};

const NOW: WallMs = WallMs(1_769_860_800_000);
const SCOPE: &str = "20260131/eu-west-1/sqs/aws4_request";

fn refusal(target: Option<&str>, body: &str) -> Option<Kind> {
    Request::read(target, "/", "", body.as_bytes())
        .err()
        .map(|error| error.kind)
}

#[test]
fn a_form_and_json_say_the_same() {
    let form = "Action=TagQueue&Tag.10.Key=c&Tag.10.Value=&Tag.2.Key=a+b&Tag.2.Value=%2B%26%C3%A4&QueueUrl=q&Typo=1";
    let json =
        r#"{"QueueUrl":"http://h/1/q/","Tags":{"a b":"+&\u00e4","c":""},"Nothing":null,"Typo":1}"#;
    for (target, body) in [(None, form), (Some("AmazonSQS.TagQueue"), json)] {
        let request = Request::read(target, "/000000000000/other", "", body.as_bytes()).unwrap();
        let tags = request.params().text_map(["Tags", "Tag"], "Key").unwrap();
        assert_eq!(tags, [("a b", "+&ä"), ("c", "")]);
        assert_eq!(request.queue(), Ok("q"));
        let mut unread = Vec::new();
        request.for_each_unread(&mut |name| unread.push(name.to_owned()));
        assert_eq!(unread, ["Typo"]);
    }
}

#[test]
fn requests_that_are_too_deep_too_many_or_ambiguous_are_refused() {
    let many: String = (0..1_000).map(|n| format!("&A{n}=1")).collect();
    for rest in [
        &many,
        "&A.1.1.1.1.1.1.1.1=1",
        "&A=1&A=2",
        "&A=1&A.1=1",
        "&A.1=1&A=1",
        "&A=%ff",
    ] {
        assert_eq!(
            refusal(None, &format!("Action=ListQueues{rest}")),
            Some(Kind::MalformedQueryString),
            "{rest:.30}"
        );
    }

    let many = format!("[{}0]", "0,".repeat(1_000));
    let deep = "[".repeat(9) + &"]".repeat(9);
    let nulls = format!("{{{}\"a\":1}}", "\"a\":null,".repeat(1_000));
    for value in [&many, &deep, &nulls, "1}{", "\"\\ud800\""] {
        let body = format!(r#"{{"A":{value}}}"#);
        assert_eq!(
            refusal(Some("AmazonSQS.ListQueues"), &body),
            Some(Kind::SerializationException),
            "{value:.30}"
        );
    }
}

/// What a node decides about a request that was signed at `NOW`, and then had one header replaced
/// or added.
fn verdict(changed: (&str, &str), body: &[u8], now: WallMs) -> Result<(), Kind> {
    let key = DayKey::new("secret", SCOPE);
    let time = time_text(NOW);
    let mut headers = vec![
        ("host", &b"h:1"[..]),
        ("x-amz-date", time.as_bytes()),
        ("x-own", b"a b"),
    ];
    let head = |headers| Head {
        method: "POST",
        path: "/",
        query: "b=1&a=%20",
        headers,
    };

    let signed = headers.clone();
    let authorization = key.authorization("ID", &head(&signed), b"body");
    headers.push(("authorization", authorization.as_bytes()));

    headers.retain(|header| header.0 != changed.0);
    headers.push((changed.0, changed.1.as_bytes()));
    let head = head(&headers);

    let signature = Signature::read(&head).unwrap();
    assert_eq!(
        (signature.key_id(), signature.region()),
        ("ID", Some("eu-west-1"))
    );

    let checked = signature
        .check(&head, now)
        .and_then(|()| signature.verify(&key, &head, body));
    checked.map_err(|error| error.kind)
}

#[test]
fn a_signature_holds_for_its_request_and_its_quarter_of_an_hour() {
    let same = ("x-own", " a \t b ");
    let wrong = Err(Kind::SignatureDoesNotMatch);
    for (shift_ms, wanted) in [(900_000, Ok(())), (900_001, wrong)] {
        for now in [NOW.0 + shift_ms, NOW.0 - shift_ms] {
            assert_eq!(verdict(same, b"body", WallMs(now)), wanted);
        }
    }
    assert_eq!(verdict(same, b"other", NOW), wrong);
    assert_eq!(verdict(("host", "h"), b"body", NOW), wrong);
    assert_eq!(
        verdict(("x-amz-date", "20260131T120001Z"), b"body", NOW),
        wrong
    );
    assert_eq!(
        verdict(("x-amz-target", "AmazonSQS.DeleteQueue"), b"body", NOW),
        Err(Kind::IncompleteSignature)
    );
}

#[test]
fn random_changes_of_the_corpus_keep_what_the_fuzzers_check() {
    let mut rng = rand::rngs::StdRng::seed_from_u64(1);
    for (target, check) in [
        ("sqs_request", fuzz::request as fn(&[u8])),
        ("sqs_signature", fuzz::signature),
    ] {
        let corpus = std::path::Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../fuzz/corpus")
            .join(target);
        let mut seeds: Vec<_> = std::fs::read_dir(corpus)
            .unwrap()
            .map(|file| std::fs::read(file.unwrap().path()).unwrap())
            .collect();
        seeds.sort();

        for round in 0..5_000 {
            let mut bytes = seeds[round % seeds.len()].clone();
            for _ in 0..round / seeds.len() % 4 {
                let [from, to] = [(); 2].map(|()| rng.random_range(0..bytes.len()));
                match rng.random_range(0..3) {
                    0 => bytes[to] = rng.random(),
                    1 => bytes[to] = bytes[from],
                    _ => {
                        let piece = bytes[from..bytes.len().min(from + 20)].to_vec();
                        bytes.splice(to..to, piece);
                    }
                }
            }
            check(&bytes);
        }
    }
}
