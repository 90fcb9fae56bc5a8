//! `roadstead fleet client-release`.

use anyhow::Result;
use fleet_release::ReleaseKey;

use crate::args::client_release::ClientReleaseCommand;
use crate::output::print_line;

pub(super) fn run(command: ClientReleaseCommand) -> Result<()> {
    let ClientReleaseCommand::Sign { directory, key_file, gpg_key } = command;
    let key = ReleaseKey::load(&key_file)?;
    let names = fleet_release::sign(&directory, &key, gpg_key.as_deref())?;

    print_line(&format!("Signed these files in {}:", directory.display()))?;
    for name in names {
        print_line(&format!("  {name}"))?;
    }
    Ok(print_line(&format!("The managers need `clients.publicKey: {}`.", key.public_key()))?)
}
