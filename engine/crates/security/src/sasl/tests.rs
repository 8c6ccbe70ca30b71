use base64::prelude::{BASE64_STANDARD, Engine};

use super::*;
use crate::PasswordCache;
use crate::access::Change;

/// Needs escaping in SCRAM, and must not be unescaped twice.
const USER: &str = "a,b=2C";
/// Changes under normalization.
const PASSWORD: &str = "pass\u{a0}word";

fn setup(scrams: &[Scram]) -> (Logins, Access) {
    let credentials = scrams.iter().map(|scram| Credential::from_password(*scram, &Password::new(PASSWORD)).unwrap());
    let change = Change::SetCredentials { user: USER.into(), credentials: credentials.collect() };
    let mut access = Access::default();
    access.apply(7, &Secret::random().unwrap(), &[change]);
    (Logins::new(&Password::new("root")).unwrap(), access)
}

fn set(scram: Scram, password: &str) -> Change {
    let credential = Credential::from_password(scram, &Password::new(password)).unwrap();
    Change::SetCredentials { user: USER.into(), credentials: vec![credential] }
}

async fn log_in(
    (logins, access): &(Logins, Access),
    mechanism: Mechanism,
    user: &str,
    password: &str,
) -> Result<Principal, &'static str> {
    let mut server = logins.start(mechanism);
    let Mechanism::Scram(scram) = mechanism else {
        let step = server.step(format!("\0{user}\0{password}").as_bytes(), access).await;
        return step.map(|step| step.principal.unwrap()).map_err(|error| error.reason);
    };
    let (mut client, first) = ScramClient::start(scram, user, &Password::new(password)).unwrap();
    let challenge = server.step(&first, access).await.expect("every user gets a challenge");
    assert_eq!(challenge.principal, None);
    let proof = client.answer(&challenge.reply).unwrap();
    let last = server.step(&proof, access).await.map_err(|error| error.reason)?;
    client.finish(&last.reply).unwrap();
    assert!(server.step(&proof, access).await.is_err(), "an exchange ends with the login");
    Ok(last.principal.unwrap())
}

#[tokio::test]
async fn every_mechanism_accepts_only_the_right_password() {
    let node = setup(&Scram::ALL);
    for mechanism in Scram::ALL.map(Mechanism::Scram).into_iter().chain([Mechanism::Plain]) {
        assert_eq!(log_in(&node, mechanism, USER, PASSWORD).await, Ok(Principal::new(USER, Some(7))));
        assert_eq!(log_in(&node, mechanism, USER, "root").await, Err(WRONG_PASSWORD));
        assert_eq!(log_in(&node, mechanism, "bob", PASSWORD).await, Err(UNKNOWN_USER));
        assert!(log_in(&node, mechanism, "admin", "root").await.unwrap().is_admin());
        assert_eq!(log_in(&node, mechanism, "admin", PASSWORD).await, Err(WRONG_PASSWORD));
    }
    let node = setup(&[Scram::Sha512]);
    assert_eq!(log_in(&node, Mechanism::Scram(Scram::Sha256), USER, PASSWORD).await, Err(NO_CREDENTIAL));
    assert!(log_in(&node, Mechanism::Plain, USER, PASSWORD).await.is_ok());
}

#[tokio::test]
async fn an_unknown_user_has_a_salt_like_a_real_one_on_every_node() {
    let ((one, access), (other, other_cluster)) = (setup(&Scram::ALL), setup(&Scram::ALL));
    let salt = async |logins: &Logins, access: &Access, user: &str| {
        let mut server = logins.start(Mechanism::Scram(Scram::Sha256));
        let reply = server.step(format!("n,,n={user},r=nonce").as_bytes(), access).await.unwrap().reply;
        String::from_utf8(reply).unwrap().split_once(",s=").unwrap().1.to_owned()
    };
    let bob = salt(&one, &access, "bob").await;
    assert_eq!(bob, salt(&other, &access, "bob").await);
    assert_ne!(bob, salt(&one, &access, "eve").await);
    assert_ne!(bob, salt(&one, &other_cluster, "bob").await);
    assert_eq!(bob.len(), salt(&one, &access, "a=2Cb=3D2C").await.len());
}

#[tokio::test]
async fn an_authorization_id_must_be_the_user() {
    let (logins, access) = setup(&Scram::ALL);
    let scram = Mechanism::Scram(Scram::Sha256);
    for (mechanism, message, expected) in [
        (Mechanism::Plain, "admin\0admin\0root", Ok(())),
        (Mechanism::Plain, "bob\0admin\0root", Err(OTHER_IDENTITY)),
        (Mechanism::Plain, "admin root", Err(MALFORMED.reason)),
        (scram, "n,a=b=2Cb,n=b=2Cb,r=nonce", Ok(())),
        (scram, "n,a=admin,n=bob,r=nonce", Err(OTHER_IDENTITY)),
        (scram, "n,,n=b=b,r=nonce", Err(MALFORMED.reason)),
        (scram, "n,,n=bob,r=nonce,not an attribute", Err(MALFORMED.reason)),
    ] {
        let result = logins.start(mechanism).step(message.as_bytes(), &access).await;
        assert_eq!(result.map(drop).map_err(|error| error.reason), expected, "{message:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn password_checks_serve_the_addresses_in_turn() {
    let (logins, _) = setup(&Scram::ALL);
    let check = |host: u8| {
        let logins = logins.for_client([10, 0, 0, host].into());
        tokio::spawn(async move {
            let _permit = logins.checks.acquire().await;
            tokio::time::sleep(Duration::from_secs(1)).await;
        })
    };
    let flood: Vec<_> = (0..100).map(|_| check(1)).collect();
    check(2).await.unwrap();
    assert!(flood.iter().filter(|check| check.is_finished()).count() <= 2 * CHECKS_MAX);
}

/// The example of RFC 7677, with the keys computed by Python's `hashlib`.
#[test]
fn a_salted_password_yields_the_standard_keys() {
    let decode = |text| BASE64_STANDARD.decode(text).unwrap();
    let (salt, salted) = (decode("W22ZaJ0SNY7soEsUEjb6gQ=="), decode("xKSVEDI6tPlSysH6mUQZOeeOp01r6B3fcJbodRPcYV0="));
    let credential = Credential::from_salted_password(Scram::Sha256, 4096, &salt, &salted).unwrap();
    assert_eq!(credential.server_key.expose(), decode("wfPLwcE6nTWhTAmQ7tl2KeoiWGPlZqQxSrmfPwDl2dU="));
    assert!(credential.matches(&Password::new("pencil")) && !credential.matches(&Password::new("pencil ")));
    for (scram, iterations) in [(Scram::Sha256, 4095), (Scram::Sha256, 16385), (Scram::Sha512, 4096)] {
        assert!(Credential::from_salted_password(scram, iterations, &salt, &salted).is_err());
    }
}

#[test]
fn a_login_can_move_between_threads() {
    fn check(_: impl Send) {}
    let (logins, access) = setup(&Scram::ALL);
    check(logins.start(Mechanism::Plain).step(b"", &access));
}

#[tokio::test]
async fn a_login_that_names_no_variant_takes_only_the_newest_password() {
    let seed = Secret::random().unwrap();
    for [changed, other] in [[Scram::Sha256, Scram::Sha512], [Scram::Sha512, Scram::Sha256]] {
        let mut node = setup(&Scram::ALL);
        node.1.apply(8, &seed, &[set(changed, "new")]);
        assert_eq!(log_in(&node, Mechanism::Plain, USER, PASSWORD).await, Err(WRONG_PASSWORD));
        assert!(log_in(&node, Mechanism::Plain, USER, "new").await.is_ok());

        let delete = Change::DeleteCredentials { user: USER.into(), scrams: vec![changed] };
        node.1.apply(9, &seed, &[delete]);
        assert_eq!(log_in(&node, Mechanism::Plain, USER, PASSWORD).await, Err(NEWEST_DELETED));
        node.1.apply(10, &seed, &[set(other, "newer")]);
        assert!(log_in(&node, Mechanism::Plain, USER, "newer").await.is_ok());
    }
}

#[test]
fn a_cached_password_is_forgotten_when_it_changes() {
    let (_, mut access) = setup(&Scram::ALL);
    let cache = PasswordCache::default();
    let principal = Principal::new(USER, Some(7));
    let find = |password, access: &Access| cache.find(USER, &Password::new(password), access);
    cache.insert(&principal, &Password::new(PASSWORD), &access);
    assert_eq!(find(PASSWORD, &access), Some(principal));
    assert_eq!(find("wrong", &access), None);
    access.apply(8, &Secret::random().unwrap(), &[set(Scram::Sha512, "new")]);
    assert_eq!(find(PASSWORD, &access), None);
}
