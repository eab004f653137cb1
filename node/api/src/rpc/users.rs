//! RPC handlers for login and user management.

use crate::api::Api;
use crate::api::users::parse_grants;
use narad_base::methods::RpcResult;
use narad_core::access::{Grant, Secret};
use narad_schema::client_capnp::node;
use narad_wire::client::NewSecret;
use narad_wire::convert::{list_len, write_each, write_user};
use narad_wire::error::WireFault;
use std::collections::BTreeSet;

pub(super) async fn login(
    api: &Api,
    params: node::LoginParams,
    results: &mut node::LoginResults,
) -> RpcResult {
    let params = params.get()?;
    let session = api
        .login(params.get_user()?.to_str()?, params.get_secret()?.to_str()?)
        .await?;
    results
        .get()
        .set_session(narad_wire::rpc::new_shared_client(
            session.into_shared_session(),
        ));
    Ok(())
}

fn read_grants(list: capnp::text_list::Reader<'_>) -> Result<BTreeSet<Grant>, WireFault> {
    let texts = list.iter().map(|text| Ok(text?.to_str()?));
    parse_grants(texts.collect::<Result<Vec<_>, WireFault>>()?)
}

fn read_secret(password: String, token: bool) -> Result<NewSecret, WireFault> {
    match (password.is_empty(), token) {
        (true, true) => Ok(NewSecret::Token),
        (true, false) => Ok(NewSecret::None),
        (false, false) => Ok(NewSecret::Password(Secret(password))),
        (false, true) => Err(narad_base::faults::invalid(
            "both a password and a token were given",
            "choose one",
        )),
    }
}

pub(super) async fn list(
    api: &Api,
    _: node::ListUsersParams,
    results: &mut node::ListUsersResults,
) -> RpcResult {
    let users = api.list_users().await?;
    write_each(
        results.get().init_users(list_len(users.len())),
        &users,
        write_user,
    );
    Ok(())
}

pub(super) async fn add(
    api: &Api,
    params: node::AddUserParams,
    results: &mut node::AddUserResults,
) -> RpcResult {
    let params = params.get()?;
    let secret = read_secret(params.get_password()?.to_string()?, params.get_token())?;
    let grants = read_grants(params.get_grants()?)?;
    let (user, token) = api
        .add_user(params.get_name()?.to_str()?, grants, secret)
        .await?;
    results.get().set_token(&token.0);
    write_user(results.get().init_user(), &user);
    Ok(())
}

pub(super) async fn change_grants(
    api: &Api,
    params: node::ChangeGrantsParams,
    results: &mut node::ChangeGrantsResults,
) -> RpcResult {
    let params = params.get()?;
    let grant = read_grants(params.get_grant()?)?;
    let revoke = read_grants(params.get_revoke()?)?;
    let user = api
        .change_grants(params.get_name()?.to_str()?, Some(revoke), grant)
        .await?;
    write_user(results.get().init_user(), &user);
    Ok(())
}

pub(super) async fn set_secret(
    api: &Api,
    params: node::SetSecretParams,
    results: &mut node::SetSecretResults,
) -> RpcResult {
    let params = params.get()?;
    let secret = read_secret(params.get_password()?.to_string()?, params.get_token())?;
    let token = api
        .set_user_secret(params.get_name()?.to_str()?, secret)
        .await?;
    results.get().set_token(&token.0);
    Ok(())
}

pub(super) async fn set_access_key(
    api: &Api,
    params: node::SetAccessKeyParams,
    results: &mut node::SetAccessKeyResults,
) -> RpcResult {
    let params = params.get()?;
    let grants = read_grants(params.get_grants()?)?;
    if !params.get_add() && !grants.is_empty() {
        return Err(narad_base::faults::invalid(
            "grants can be given only with add",
            "use changeGrants",
        ));
    }
    let grants = params.get_add().then_some(grants);
    let (user, key) = api
        .set_access_key(params.get_name()?.to_str()?, grants)
        .await?;
    results.get().set_id(&key.id);
    results.get().set_secret(&key.secret.0);
    write_user(results.get().init_user(), &user);
    Ok(())
}

pub(super) async fn delete(
    api: &Api,
    params: node::DeleteUserParams,
    _: &mut node::DeleteUserResults,
) -> RpcResult {
    api.delete_user(params.get()?.get_name()?.to_str()?).await
}

pub(super) async fn set_quota(
    api: &Api,
    params: node::SetQuotaParams,
    results: &mut node::SetQuotaResults,
) -> RpcResult {
    let params = params.get()?;
    let user = api
        .set_user_partition_quota(params.get_name()?.to_str()?, params.get_partitions())
        .await?;
    write_user(results.get().init_user(), &user);
    Ok(())
}
