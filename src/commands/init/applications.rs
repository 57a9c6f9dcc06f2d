//! Adds an application to an existing deployment, or removes one.

use std::fs;

use anyhow::Context;
use rsc_process::args::UsageError;
use rsc_protocol::keys::Keys;
use toml_edit::{DocumentMut, Item};

use super::InitArguments;
use super::acl::{self, Permissions};
use super::compose;
use super::directory::{Action, Directory, FileChange};
use super::env_file::EnvFile;
use super::files::{self, CONFIG_FILE, OPERATOR_FILE, REDIS_ADMIN_FILE, REDIS_CONFIG_FILE, REDIS_USERS_FILE};
use super::inputs::{self, Application, Endpoint};
use super::redis_users::{self, COMMAND_KEYWORD, CONFIG_KEYWORD, NewUser, Report, Servers, UserChange};
use super::rights::Rights;
use super::sentinel;
use crate::config::{self, Config, Sources, UserConfig};
use crate::server::RELOAD_TIME;

/// Names the administrator of Redis, instead of `redis-admin.password`.
const ADMIN_VARIABLE: &str = "RSC_REDIS__USERNAME";
/// Stands for the coordinators' Redis user if `rsc.toml` has no `redis.username`.
const FALLBACK_REDIS_USER: &str = "rsc";

/// The configuration in a directory that `rsc init` has written, with the operator's edits.
pub(super) struct ExistingDeployment {
    directory: Directory,
    config: Config,
    document: DocumentMut,
}

impl ExistingDeployment {
    pub(super) fn load(directory: Directory) -> anyhow::Result<Self> {
        // Other variables could hide the users that are in the file.
        let environment = std::env::vars_os()
            .filter(|(name, _)| name.to_str().is_some_and(|name| name.starts_with("RSC_REDIS__")))
            .collect();
        let sources = Sources { file: Some(directory.join(CONFIG_FILE)), environment, ..Sources::default() };
        let config = config::load(&sources)?.config;
        compose::check_configs_are_mounted(&directory)?;
        let text = directory.read(CONFIG_FILE)?.unwrap_or_default();
        // The parser's message would quote a line, which may hold a password.
        let document = text.parse().ok().context("failed to parse rsc.toml")?;
        Ok(ExistingDeployment { directory, config, document })
    }

    /// Adds the application, and returns a report.
    pub(super) fn add(mut self, arguments: &InitArguments) -> anyhow::Result<Report> {
        let application = Application::parse(arguments, &self.config.store.key_prefix)?;
        let name = &application.name;
        if self.config.security.users.iter().any(|user| user.username == *name) {
            let problem = format!("the user {name} already exists in rsc.toml");
            let hint = "nothing has changed. If this is a new application, choose another name with --app";
            return Err(UsageError::new(format!("{problem}; {hint}")).into());
        }
        self.check_no_leak(&application)?;
        let overlaps = self.overlaps(&application);
        if let Some(overlap) = overlaps.first().filter(|_| arguments.app.is_none()) {
            let hint = "to share them, name the new application with --app";
            return Err(UsageError::new(format!("{overlap}; {hint}")).into());
        }
        inputs::check_same_redis(arguments, &self.config.redis)?;

        let password = files::secret();
        let redis_password = files::secret();
        let coordinator = self.coordinator_redis_user();
        let redis_user = inputs::redis_user(&coordinator, name);
        let environment = [
            self.coordinator_variables(arguments)?,
            files::login_variables(name, &password),
            files::redis_variables(&self.config.redis, &redis_user, &redis_password),
        ];
        let environment_file =
            files::private(&format!("{name}.env"), files::APP_PURPOSE, environment.concat());

        let user = files::member(&application, &password)?;
        match self.users()? {
            Item::ArrayOfTables(users) => users.push(user),
            users => {
                users.as_array_mut().context("security.users is not a list")?.push(user.into_inline_table())
            }
        }

        let database = self.config.redis.database();
        let change = UserChange::Add(NewUser {
            name: redis_user,
            rules: Permissions::application(&application.rights)?.user_rules(
                &application.streams,
                database,
                &redis_password,
            ),
            streams: application.streams.clone(),
            coordinator,
            coordinator_permissions: Permissions::coordinator()?,
        });
        let heading = format!("added the application {name}, which may {}:", application.rights);
        let mut report = self.commit(heading, Some(environment_file), &change)?;
        report.lines.extend(overlaps.iter().map(|overlap| format!("note: {overlap}")));
        if !overlaps.is_empty() && application.rights == Rights::Full {
            let hint = "--publish-only and --consume-as make narrower accounts";
            report.lines.push(format!("note: {name} can discard the messages of every group; {hint}"));
        }
        Ok(report)
    }

    /// Removes the application, and returns a report.
    pub(super) fn remove(mut self, name: &str) -> anyhow::Result<Report> {
        inputs::check_name(name)?;
        let users = &self.config.security.users;
        let is_application = |user: &UserConfig| user.roles.iter().all(|role| role.is_for_applications());
        let position = users.iter().position(|user| user.username == name && is_application(user));
        let Some(position) = position else {
            return Err(UsageError::new(format!("rsc.toml has no application {name}")).into());
        };
        if users.len() == 1 {
            return Err(UsageError::new(format!("{name} is the only user in rsc.toml")).into());
        }
        match self.users()? {
            Item::ArrayOfTables(users) => {
                users.remove(position);
            }
            users => {
                users.as_array_mut().context("security.users is not a list")?.remove(position);
            }
        }

        let environment_file = self.environment_file_of(name)?;
        let user = self.redis_user_of(name, environment_file.as_ref())?;
        let deletion = environment_file.map(|file| FileChange {
            name: file.name().to_owned(),
            purpose: "deleted",
            action: Action::Delete,
        });
        let heading = format!("removed the application {name}, but not its streams:");
        self.commit(heading, deletion, &UserChange::Remove { user })
    }

    /// Prefers the name in the application's file, because the coordinator's user may have been renamed.
    fn redis_user_of(&self, application: &str, environment_file: Option<&EnvFile>) -> anyhow::Result<String> {
        let recorded = match environment_file {
            Some(file) => file.get("RSC_REDIS_USERNAME")?,
            None => None,
        };
        Ok(recorded.unwrap_or_else(|| inputs::redis_user(&self.coordinator_redis_user(), application)))
    }

    /// Reads the file, because the loaded configuration may name the administrator instead.
    fn coordinator_redis_user(&self) -> String {
        let user = self.document.get("redis").and_then(|redis| redis.get("username")?.as_str());
        user.unwrap_or(FALLBACK_REDIS_USER).to_owned()
    }

    fn users(&mut self) -> anyhow::Result<&mut Item> {
        let security = self.document.get_mut("security").and_then(Item::as_table_like_mut);
        security.and_then(|security| security.get_mut("users")).context("rsc.toml has no security.users")
    }

    /// Returns the name and the streams of each application that is limited to some streams.
    fn applications(&self) -> impl Iterator<Item = (&str, &[String])> {
        let has_application_role =
            |user: &&UserConfig| user.roles.iter().any(|role| role.is_for_applications());
        let users = self.config.security.users.iter().filter(has_application_role);
        users.filter_map(|user| Some((user.username.as_str(), user.streams.as_deref()?)))
    }

    /// Fails if `application` or an existing one could reach a stream of the other that it has not named.
    fn check_no_leak(&self, application: &Application) -> Result<(), UsageError> {
        let new = (application.name.as_str(), application.streams.as_slice());
        for existing in self.applications() {
            for ((reader, streams), (owner, others)) in [(existing, new), (new, existing)] {
                let Some((outer, inner)) = acl::find_leak(streams, others) else { continue };
                return Err(UsageError::new(format!(
                    "the stream {inner} shares Redis keys with {outer}, so the application {reader} would \
                     reach the messages of {owner}; choose a name that does not begin with the other"
                )));
            }
        }
        Ok(())
    }

    /// Describes each stream of another application that `application` could read and write in Redis.
    fn overlaps(&self, application: &Application) -> Vec<String> {
        let mut overlaps = Vec::new();
        for (owner, streams) in self.applications() {
            for theirs in streams {
                let shared = application.streams.iter().filter(|stream| acl::share_keys(stream, theirs));
                overlaps.extend(shared.map(|stream| {
                    format!("the stream {stream} shares Redis keys with {theirs} of the application {owner}")
                }));
            }
        }
        overlaps
    }

    /// Returns the variables that locate the coordinators. Only `operator.env` records their URLs.
    fn coordinator_variables(&self, arguments: &InitArguments) -> anyhow::Result<String> {
        let requested = inputs::coordinators(arguments)?;
        let operator = EnvFile::read(&self.directory, OPERATOR_FILE)?;
        let Some(recorded) = operator.get("RSC_COORDINATOR")? else {
            if requested.is_empty() {
                let message = format!("--coordinator is required, because {OPERATOR_FILE} does not name one");
                return Err(UsageError::new(message).into());
            }
            return Ok(files::coordinator_variables(
                &requested,
                &self.directory.join(files::COORDINATOR_CA_FILE),
            ));
        };
        let is_recorded = |url: &Endpoint| recorded.split(',').any(|known| known == url.to_string());
        if !requested.iter().all(is_recorded) {
            return Err(inputs::differs("--coordinator", OPERATOR_FILE).into());
        }
        Ok([operator.copy("RSC_COORDINATOR"), operator.copy("RSC_COORDINATOR_CA_FILE")].concat())
    }

    fn environment_file_of(&self, application: &str) -> anyhow::Result<Option<EnvFile>> {
        for name in [format!("{application}.env"), files::FIRST_APP_FILE.to_owned()] {
            let file = EnvFile::read(&self.directory, &name)?;
            if file.get("RSC_USER")?.as_deref() == Some(application) {
                return Ok(Some(file));
            }
        }
        Ok(None)
    }

    /// Writes the files, then updates the Redis servers that it can reach. Returns a report.
    fn commit(
        &self,
        heading: String,
        environment_file: Option<FileChange>,
        change: &UserChange,
    ) -> anyhow::Result<Report> {
        let replace = |name: &str, text: String| FileChange {
            name: name.to_owned(),
            purpose: "updated",
            action: Action::Replace { text },
        };
        let mut changes = Vec::from_iter(environment_file);
        let configs = redis_config_files().map(|name| (name, CONFIG_KEYWORD));
        for (name, keyword) in configs.chain([(REDIS_USERS_FILE, COMMAND_KEYWORD)]) {
            let Some(text) = self.directory.read(name)? else { continue };
            change.check(&text, keyword, name)?;
            let edited = change.edit(&text, keyword);
            if edited != text {
                changes.push(replace(name, edited));
            }
        }
        // Last, so that coordinators never load a change that is then undone.
        changes.push(replace(CONFIG_FILE, self.document.to_string()));

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let servers = runtime.block_on(self.connect());
        if let Ok(servers) = &servers {
            servers.check(change)?;
            let keys = Keys::new(self.config.store.key_prefix.as_str()).context("store.key-prefix")?;
            runtime.block_on(servers.check_no_leak(change, &keys))?;
        }
        self.directory.apply(&changes)?;

        let mut lines = vec![heading];
        lines.extend(super::describe(&changes));
        lines.push(
            "\ncoordinators reload rsc.toml within 5 s; copy it to those that use another file".to_owned(),
        );
        match servers {
            Ok(servers) => {
                let redis = self.keeping_redis_config_private(|| runtime.block_on(servers.apply(change)));
                lines.extend(redis.lines);
                // Until the coordinators reload, they refuse the new login, and would create a stream
                // that the new Redis user can read.
                if redis.has_updated_redis {
                    std::thread::sleep(RELOAD_TIME);
                }
                Ok(Report { lines, ..redis })
            }
            Err(error) => {
                lines.push(format!("Redis was NOT updated: {error:#}"));
                lines.extend(redis_users::instructions(change, "every running master and replica"));
                Ok(Report { lines, has_updated_redis: false })
            }
        }
    }

    async fn connect(&self) -> anyhow::Result<Servers> {
        if std::env::var_os(ADMIN_VARIABLE).is_some() {
            return Servers::connect(&self.config, None).await;
        }
        let hint = format!("to log in as its administrator, set {ADMIN_VARIABLE} and RSC_REDIS__PASSWORD");
        let password = self.directory.read(REDIS_ADMIN_FILE)?.context(hint)?;
        Servers::connect(&self.config, Some(password.trim_end().to_owned())).await
    }

    /// Restores the permissions of the servers' files, which `CONFIG REWRITE` makes readable by everyone.
    fn keeping_redis_config_private<T>(&self, update: impl FnOnce() -> T) -> T {
        let paths = redis_config_files().map(|name| self.directory.join(name));
        let existing: Vec<_> = paths.filter_map(|path| Some((path.metadata().ok()?, path))).collect();
        let result = update();
        for (before, path) in existing {
            // This fails only if Redis has taken the file over as another user.
            let _ = fs::set_permissions(&path, before.permissions());
        }
        result
    }
}

/// Returns the names that the configuration files of the Redis servers can have.
fn redis_config_files() -> impl Iterator<Item = &'static str> {
    std::iter::once(REDIS_CONFIG_FILE).chain(sentinel::SERVER_FILES)
}
