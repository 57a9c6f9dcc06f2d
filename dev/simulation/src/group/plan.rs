//! The inputs of a run: seed, clients, faults and mutant.

use clap::ValueEnum;
use rsc_group_core::mutants::Mutant as CoreMutant;

use crate::common::plan::{FaultMix, RESIZE_MUTANTS, ScriptMutant};

/// The kinds of client in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum ClientMix {
    /// The seed picks one of the others.
    All,
    /// Clients with all protocol extensions, some without `sequence`.
    Modern,
    /// Clients without protocol extensions.
    Old,
    /// All kinds, including broken clients.
    Mixed,
}

/// A disabled safety rule in the simulated legacy client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ModelMutant {
    /// A legacy client measures its lease from the response instead of the request.
    LeaseFromReceipt,
    /// A legacy client keeps reading after its lease expires.
    OldClientIgnoresLeaseEnd,
}

impl ModelMutant {
    /// All variants.
    pub const ALL: &[ModelMutant] = &[ModelMutant::LeaseFromReceipt, ModelMutant::OldClientIgnoresLeaseEnd];
}

/// A deliberately disabled safety rule that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mutant {
    /// A rule in `rsc-group-core` or `rsc-actors`.
    Core(CoreMutant),
    /// A check in a simulated Lua script.
    Script(ScriptMutant),
    /// A rule in the simulated legacy client.
    Model(ModelMutant),
}

impl Mutant {
    /// Returns all mutants of the group world.
    #[must_use]
    pub fn all() -> Vec<Mutant> {
        let core = CoreMutant::ALL.iter().filter(|mutant| !RESIZE_MUTANTS.contains(mutant));
        let core = core.copied().map(Mutant::Core);
        let scripts = ScriptMutant::ALL.iter().copied().map(Mutant::Script);
        core.chain(scripts).chain(ModelMutant::ALL.iter().copied().map(Mutant::Model)).collect()
    }

    /// Returns the name used on the command line.
    #[must_use]
    pub fn name(self) -> String {
        match self {
            Mutant::Core(mutant) => format!("{mutant:?}"),
            Mutant::Script(mutant) => format!("{mutant:?}"),
            Mutant::Model(mutant) => format!("{mutant:?}"),
        }
    }

    /// Looks up a mutant by name.
    #[must_use]
    pub fn named(name: &str) -> Option<Mutant> {
        Self::all().into_iter().find(|mutant| mutant.name() == name)
    }
}

/// The inputs that fully determine a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The random seed.
    pub seed: u64,
    /// The kinds of client.
    pub mix: ClientMix,
    /// The kinds of fault.
    pub faults: FaultMix,
    /// The enabled mutant, if any.
    pub mutant: Option<Mutant>,
}

impl Plan {
    /// Whether the given mutant is enabled.
    #[must_use]
    pub fn has_mutant(&self, mutant: ModelMutant) -> bool {
        self.mutant == Some(Mutant::Model(mutant))
    }
}
