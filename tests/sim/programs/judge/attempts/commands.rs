//! Records the operator's commands, which can excuse a later attempt or a lost lock.

use std::time::Duration;

use super::Attempt;
use crate::LockError;
use crate::sim::age;
use crate::sim::programs::Scope;
use crate::sim::programs::judge::Judge;
use crate::sim::programs::judge::users::{GRACE, User};
use crate::sim::programs::program::Command;
use crate::store::LockMode;

pub(super) struct CommandRecord {
    command: Command,
    key: String,
    user: User,
    outcome: Outcome,
}

#[derive(Clone, Copy)]
enum Outcome {
    /// The command is running, or has been dropped.
    Unknown,
    Changed,
    Unchanged,
    Failed,
}

impl Judge {
    pub(in crate::sim::programs) fn command_began(
        &mut self,
        scope: &Scope,
        command: Command,
        key: &str,
    ) -> User {
        self.note(format_args!("an operator begins {command:?} on `{key}`"));
        let user = self.manual_use_began(scope, key, LockMode::Exclusive, Duration::ZERO);
        self.attempts.commands.push(CommandRecord {
            command,
            key: key.to_owned(),
            user,
            outcome: Outcome::Unknown,
        });
        user
    }

    /// `outcome` says whether the command has changed anything.
    pub(in crate::sim::programs) fn command_ended(
        &mut self,
        user: User,
        outcome: &Result<bool, LockError>,
    ) {
        let mut commands = self.attempts.commands.iter_mut();
        let record = commands.rfind(|it| it.user == user).unwrap();
        record.outcome = match outcome {
            Ok(true) | Err(LockError::Lost { .. }) => Outcome::Changed,
            Ok(false) => Outcome::Unchanged,
            Err(_) => Outcome::Failed,
        };

        let (command, key) = (record.command, record.key.clone());
        let shown = outcome.as_ref().map_err(ToString::to_string);
        self.note(format_args!("{command:?} on `{key}` returns {shown:?}"));

        // A later attempt may have started since the command made its change.
        let is_prompt = !self.was_disrupted(user);
        if command == Command::ForgetDoubt && matches!(outcome, Ok(true)) && is_prompt {
            let is_over = |it: &&mut Attempt| it.started + Duration::from_millis(10) < age();
            let attempts = self.attempts.all.iter_mut().filter(|it| it.key == key);
            for attempt in attempts.filter(is_over) {
                attempt.is_replaced = true;
            }
        }
    }

    /// Returns whether one of `commands` may have affected the key since `attempt` started.
    pub(super) fn had_command(&self, attempt: &Attempt, commands: &[Command]) -> bool {
        self.had_effect_since(&attempt.key, commands, attempt.started)
    }

    /// Returns whether a lock on `key` that was acquired at `time` or later may have been revoked.
    pub(in crate::sim::programs::judge) fn was_revoked(&self, key: &str, time: Duration) -> bool {
        // A holder that hasn't noticed the revocation can still hand its lock over.
        self.had_effect_since(key, &[Command::Revoke], time.saturating_sub(GRACE))
    }

    /// Returns the commands on `key` that can write its mark.
    pub(super) fn operators(&self, key: &str) -> impl Iterator<Item = User> {
        let on_key = self
            .attempts
            .commands
            .iter()
            .filter(move |it| it.key == key);
        let writers = on_key.filter(|it| it.command != Command::Revoke);
        writers.map(|it| it.user)
    }

    fn had_effect_since(&self, key: &str, commands: &[Command], time: Duration) -> bool {
        let on_key = self.attempts.commands.iter().filter(|it| it.key == key);
        let mut matching = on_key.filter(|it| commands.contains(&it.command));
        matching.any(|it| self.effective_until(it) >= Some(time))
    }

    /// Returns the latest time at which the command can have had an effect, if it can have had one.
    fn effective_until(&self, record: &CommandRecord) -> Option<Duration> {
        let end = self.user(record.user).end();
        // After a fault, a request may have been applied without a reply, or may still be in flight.
        let disrupted = self.disrupted_until(record.user);

        match record.outcome {
            Outcome::Unchanged if record.command == Command::Forget => None,
            Outcome::Unchanged | Outcome::Failed => disrupted,
            Outcome::Changed => disrupted.or(Some(end)),
            Outcome::Unknown => disrupted.max(Some(end + GRACE)),
        }
    }
}
