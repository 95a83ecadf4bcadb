//! The roles that `quorate access key create` grants to a new key.

use crate::arguments::one_of;
use crate::failure::Failure;
use crate::values::counted;
use clap::Args;
use quorate_client::{Access, Grant};
use quorate_model::access::Role;

#[derive(Debug, Args)]
pub(super) struct Roles {
    #[arg(long, requires = "on", help = one_of("Role to grant to the key, with --on; may be repeated", Role::ALL))]
    role: Vec<String>,
    /// Names that the roles cover: `*` for all, `payments.*` for those that begin with `payments.`, or one name. Give
    /// it once for all roles, or once for each role in the same order
    #[arg(long, value_name = "PATTERN", requires = "role")]
    on: Vec<String>,
}

impl Roles {
    /// Pairs each role with its pattern.
    pub(super) fn grants(&self, caller: &str) -> Result<Vec<Grant>, Failure> {
        if self.on.len() != 1 && self.on.len() != self.role.len() {
            let roles = counted(self.role.len() as u64, "role");
            return Err(Failure::usage(format!("--on is given {} times for {roles}", self.on.len()))
                .advise("give --on once for all roles, or once after each --role"));
        }

        let mut grants = Vec::new();
        for (role, pattern) in self.role.iter().zip(self.on.iter().cycle()) {
            grants.push(Grant { caller: caller.to_owned(), role: role.clone(), pattern: pattern.clone() });
        }
        Ok(grants)
    }
}

/// Grants the roles in order. After a failure, the error names all roles that the key still lacks.
pub(super) async fn grant_to_new_key(access: &Access, grants: &[Grant]) -> Result<(), Failure> {
    for (position, grant) in grants.iter().enumerate() {
        if let Err(error) = access.grant(grant.clone()).await {
            let missing = Vec::from_iter(grants[position..].iter().map(|it| format!("{} on {}", it.role, it.pattern)));
            let doing = format!("the key exists, but wasn't granted the role {}", missing.join(", nor "));
            return Err(Failure::from(error).during(doing));
        }
    }
    Ok(())
}
