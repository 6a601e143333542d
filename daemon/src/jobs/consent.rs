//! What a person has accepted with `resume --accept-changes`. It is part of a job's [inputs](Jobs::inputs).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{JobName, Jobs};
use crate::Error;

/// It covers only the causes of a wrong result for which the job had stopped, so nobody accepts one that they were not
/// shown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Consent {
    /// Whether the next ServerApp may have another run config and other files.
    pub(crate) allows_changes: bool,
    pub(crate) awaited_causes: BTreeSet<String>,
    pub(crate) accepted_causes: BTreeSet<String>,
}

/// A job's inputs, of which only its trainers interpret the rest.
#[derive(Serialize, Deserialize)]
struct Inputs {
    #[serde(default)]
    consent: Consent,
    #[serde(flatten)]
    rest: Map<String, Value>,
}

impl Jobs {
    /// Lets a job that is not running resume with other inputs, and despite the causes for which it has stopped.
    pub(crate) async fn accept_changes(&self, job: &JobName) -> Result<(), Error> {
        let recorded = self.inputs(job).await?.and_then(|json| serde_json::from_slice::<Inputs>(&json).ok());
        let Some(mut inputs) = recorded else { return Ok(()) };

        let consent = &mut inputs.consent;
        consent.allows_changes = true;
        consent.accepted_causes.append(&mut consent.awaited_causes);

        let Ok(json) = serde_json::to_vec(&inputs) else { unreachable!("plain data encodes") };
        self.record_inputs(job, None, &json).await
    }
}
