//! Rolling back by annotation, which is what `spec.rollbackTo` of the first API versions became.
//!
//! `kubectl rollout undo` needs none of this: it patches the template itself.

use api_reconcile::{Action, EventText};

use crate::catalog::res;

use super::Round;
use super::sets::{HASH_LABEL, NOT_COPIED, ROLLBACK_TO, Set};

impl Round<'_> {
    /// True when it was asked for. Revision 0 is the one before the present one.
    pub(super) fn roll_back(&mut self) -> bool {
        let Some(Ok(asked)) = self.document.annotation(ROLLBACK_TO).map(str::parse::<i64>) else {
            return false;
        };
        let revision = if asked == 0 { self.old_sets().map(Set::revision).max() } else { Some(asked) };
        let (mut object, name) = (self.document.clone(), self.document.name());
        let text = match self.sets.iter().position(|set| Some(set.revision()) == revision) {
            None if asked == 0 => {
                EventText::warning("DeploymentRollbackRevisionNotFound", "Unable to find last revision.")
            }
            None => EventText::warning(
                "DeploymentRollbackRevisionNotFound",
                "Unable to find the revision to rollback to.",
            ),
            found if found == self.new => EventText::warning(
                "DeploymentRollbackTemplateUnchanged",
                format!("The rollback revision contains the same template as current deployment {name:?}"),
            ),
            Some(at) => {
                let mut set = self.sets[at].document.clone();
                set.object_mut("spec.template.metadata.labels").remove(HASH_LABEL);
                object.set("spec.template", set.remove("spec.template"));
                let (own, theirs) =
                    (object.object_mut("metadata.annotations"), set.object_mut("metadata.annotations"));
                own.retain(|key, _| NOT_COPIED.contains(&key.as_str()));
                theirs.retain(|key, _| !NOT_COPIED.contains(&key.as_str()));
                own.append(theirs);
                let text =
                    format!("Rolled back deployment {name:?} to revision {}", self.sets[at].revision());
                EventText::normal("DeploymentRollback", text)
            }
        };
        object.object_mut("metadata.annotations").remove(ROLLBACK_TO);
        let of = self.world.catalog().get(res::DEPLOYMENTS).gvr.clone();
        self.plan.push(Action::Update { of, subresource: None, object });
        self.plan.push(Action::Event(self.about(), text));
        true
    }
}
