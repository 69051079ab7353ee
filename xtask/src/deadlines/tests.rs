use super::*;

const FIXTURE: &str = "
    pub const SHORT: Duration = Duration::from_secs(6);
    pub const LONG: Duration = Duration::from_secs(60);
    pub fn impatient() { builder().command_timeout(LONG / 60) }
    impl Context { pub fn hasty(&self) { impatient() } }";

const ROLES: &str = r#"const ROLES: &[Role] = &[("serve", fixture::impatient), ("idle", idle)];"#;

/// Returns whether the check rejects a file that contains `code`.
fn is_rejected(code: &str) -> Result<bool, String> {
    let mut items = Items::default();
    items.add_file("it/fixture.rs", FIXTURE)?;
    items.add_file("it/roles.rs", ROLES)?;
    items.add_file(
        "it/new.rs",
        &format!("use crate::fixture::{{Context, LONG}}; {code}"),
    )?;
    Ok(!unmarked_tests(&items).is_empty())
}

#[test]
fn a_test_is_rejected_if_it_sets_or_inherits_a_short_limit() -> Result<(), String> {
    for (body, expected) in [
        ("lock.ttl(SHORT)", true),
        ("lock.ttl(5 * SHORT)", false),
        ("lock.ttl(LONG / 3)", true),
        ("lock.ttl(Duration::from_millis(29_000))", true),
        ("lock.ttl(unknown)", true),
        ("let ttl = LONG; lock.ttl(ttl)", false),
        ("guard.ttl()", false),
        ("lock.timeout = SHORT;", true),
        ("Lock::new(key, token, SHORT)", true),
        (r#"#[once(key = "k", ttl = "5s")] fn pay() {}"#, true),
        (r#"run("k --ttl 8 true")"#, true),
        (r#"run("k --ttl 1h true")"#, false),
        ("proxy.arm(text, 0, Trip::Late(LONG))", true),
        ("proxy.arm(text, 0, Trip::Hold(Way::Requests))", false),
        ("proxy.delay(Way::Replies, SHORT)", true),
        ("assert!(begin.elapsed() < SHORT, \"late\")", true),
        ("assert!(begin.elapsed() > SHORT)", false),
        ("timeout(SHORT, call()).await.unwrap()", true),
        ("timeout(SHORT, call()).await.unwrap_err()", false),
        ("let took = begin.elapsed(); assert!(took < SHORT)", true),
        ("assert!(begin.elapsed().as_millis() < 500)", true),
        ("assert!(Instant::now() < deadline)", true),
        ("select! { () = sleep(SHORT) => panic!() }", true),
        ("lock.wait(SHORT).acquire().await.unwrap()", true),
        ("lock.wait(SHORT).acquire().await.unwrap_err()", false),
        (r#"command.env("DISTLOCK_TIMEOUT", "200ms")"#, true),
        (r#"json!({ "command_timeout": "1s" })"#, true),
        (r#"format!("--ttl {ttl}")"#, true),
        ("LockManager::connect(url).await.unwrap()", true),
        (r#"LockManager::connect("memory://").await.unwrap()"#, false),
        ("impatient()", true),
        ("let impatient = || (); impatient()", false),
        ("cx.hasty()", true),
        (r#"Child::spawn("serve")"#, true),
        (r#"Child::spawn("idle")"#, false),
    ] {
        let test = format!("#[tokio::test] async fn new() {{ {body} }}");
        assert_eq!(is_rejected(&test)?, expected, "{body}");
    }
    Ok(())
}

#[test]
fn a_short_limit_is_allowed_on_virtual_time_and_in_the_long_suite() -> Result<(), String> {
    for (declaration, expected) in [
        ("#[test]", true),
        ("#[rstest] #[tokio::test]", true),
        ("#[tokio::test(start_paused = true)]", false),
        (r#"#[tokio::test] #[ignore = "races a clock"]"#, false),
        ("tests![new, other(Clock)];", true),
        ("tests![other(Clock), new(Results)];", true),
        ("tests![new(Results, Clock)];", false),
    ] {
        let test = format!("{declaration} async fn new() {{ impatient() }}");
        assert_eq!(is_rejected(&test)?, expected, "{declaration}");
    }
    Ok(())
}

#[test]
fn virtual_time_does_not_apply_to_a_server() -> Result<(), String> {
    let test =
        "#[tokio::test(start_paused = true)] async fn new() { Server::start(); impatient() }";
    assert!(is_rejected(test)?);
    Ok(())
}
