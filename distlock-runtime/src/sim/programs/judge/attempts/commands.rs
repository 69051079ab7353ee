//! Records the operator's commands, which can excuse a later attempt.

use std::time::Duration;

use super::Attempt;
use crate::LockError;
use crate::sim::age;
use crate::sim::programs::judge::Judge;
use crate::sim::programs::program::Command;

pub(super) struct CommandRecord {
    command: Command,
    key: String,
    /// The latest time at which the command can have had an effect, if it can have had one.
    effective_until: Option<Duration>,
}

impl Judge {
    /// Returns the number of the command, for [`command_ended`](Self::command_ended).
    pub(in crate::sim::programs) fn command_began(&mut self, command: Command, key: &str) -> usize {
        self.note(format_args!("an operator begins {command:?} on `{key}`"));
        self.attempts.commands.push(CommandRecord {
            command,
            key: key.to_owned(),
            effective_until: Some(Duration::MAX),
        });
        self.attempts.commands.len() - 1
    }

    /// `outcome` says whether the command has changed anything.
    pub(in crate::sim::programs) fn command_ended(
        &mut self,
        number: usize,
        outcome: &Result<bool, LockError>,
    ) {
        let is_disturbed = self.is_disturbed();
        let record = &mut self.attempts.commands[number];
        record.effective_until = match outcome {
            // One of its requests may still be in flight.
            _ if is_disturbed => Some(Duration::MAX),
            Ok(true) | Err(LockError::Lost { .. }) => Some(age()),
            Ok(false) | Err(_) => None,
        };

        let (command, key) = (record.command, record.key.clone());
        let shown = outcome.as_ref().map_err(ToString::to_string);
        self.note(format_args!("{command:?} on `{key}` returns {shown:?}"));

        if command == Command::ForgetDoubt && matches!(outcome, Ok(true)) && !is_disturbed {
            // A later attempt may have started since the command released its lock.
            let is_over = |it: &&mut Attempt| it.started + Duration::from_millis(10) < age();
            let attempts = self.attempts.all.iter_mut().filter(|it| it.key == key);
            for attempt in attempts.filter(is_over) {
                attempt.is_replaced = true;
            }
        }
    }

    /// Returns whether one of `commands` may have affected the key since `attempt` started.
    pub(super) fn had_command(&self, attempt: &Attempt, commands: &[Command]) -> bool {
        let on_key = self
            .attempts
            .commands
            .iter()
            .filter(|it| it.key == attempt.key);
        let mut matching = on_key.filter(|it| commands.contains(&it.command));
        matching.any(|it| it.effective_until >= Some(attempt.started))
    }

    pub(in crate::sim::programs) fn was_revoked(&self, key: &str) -> bool {
        let mut commands = self.attempts.commands.iter();
        commands.any(|it| it.command == Command::Revoke && it.key == key)
    }
}
