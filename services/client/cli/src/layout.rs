//! The paths inside the data directory of `up`. A manager's own data directory has the same top-level files.

use std::path::{Path, PathBuf};

use fleet_model::fleet::FleetRole;

/// Returns the configuration file that `up` keeps in the data directory of a role.
pub fn config_file(dir: &Path, role: FleetRole) -> PathBuf {
    dir.join(format!("{role}.yaml"))
}

#[derive(Debug, Clone)]
pub struct DataDirLayout {
    root: PathBuf,
}

impl DataDirLayout {
    pub fn new(root: &Path) -> DataDirLayout {
        DataDirLayout { root: root.to_owned() }
    }
    pub fn root(&self) -> &Path {
        &self.root
    }
    /// The operator's API token, which client commands use.
    pub fn admin_token(&self) -> PathBuf {
        self.root.join("admin.token")
    }
    /// The data format in which the directory was created.
    pub fn format(&self) -> PathBuf {
        self.root.join("format")
    }
    /// The ID and the database of the fleet to which this directory belongs.
    pub fn fleet_record(&self) -> PathBuf {
        self.root.join("fleet.json")
    }
    /// The password of the operator account that is created at the first start.
    pub fn admin_password(&self) -> PathBuf {
        self.root.join("admin.password")
    }
    /// The default cluster of the client commands that use this directory instead of a stored session.
    pub fn default_cluster(&self) -> PathBuf {
        self.root.join("default-cluster.json")
    }
    pub fn manager_url(&self) -> PathBuf {
        self.root.join("manager.url")
    }
    pub fn fleet_ca(&self) -> PathBuf {
        self.root.join("fleet-ca.pem")
    }
    pub fn demo_kubeconfig(&self) -> PathBuf {
        self.root.join("demo.kubeconfig")
    }
    pub fn manager_config(&self) -> PathBuf {
        config_file(&self.root, FleetRole::Manager)
    }
    pub fn manager_id(&self) -> PathBuf {
        self.root.join("manager.id")
    }
    pub fn fleet_key(&self) -> PathBuf {
        self.root.join("fleet.key")
    }
    /// The URL of a PostgreSQL database, which may contain a password.
    pub fn database_url(&self) -> PathBuf {
        self.root.join("database.url")
    }
    /// The URL of a mail server, which may contain a password.
    pub fn smtp_url(&self) -> PathBuf {
        self.root.join("smtp.url")
    }
    /// The directory that gets the manager's mail if there is no mail server.
    pub fn mail(&self) -> PathBuf {
        self.root.join("mail")
    }
    /// The directory of the clients that the manager of `up` offers.
    pub fn clients(&self) -> PathBuf {
        self.root.join("clients")
    }
    /// The key with which `up` signs them.
    pub fn release_key(&self) -> PathBuf {
        self.root.join("release.key")
    }
    pub fn database(&self) -> PathBuf {
        self.root.join("manager.db")
    }
    pub fn cell(&self, number: u8) -> PathBuf {
        self.root.join("cells").join(format!("cell-{number}"))
    }
    pub fn dedicated_cell(&self, number: u8) -> PathBuf {
        self.root.join("cells").join(format!("dedicated-{number}"))
    }
    pub fn gateway(&self) -> PathBuf {
        self.root.join("gateway")
    }
    pub fn edge(&self) -> PathBuf {
        self.root.join("edge")
    }
    pub fn cloud_local(&self) -> PathBuf {
        self.root.join("cloud-local")
    }
    /// The Unix socket on which `up` receives the archives of `roadstead image load`.
    pub fn image_socket(&self) -> PathBuf {
        self.root.join("images.sock")
    }
    /// The directory with one subdirectory of credentials per external cloud provider.
    pub fn clouds(&self) -> PathBuf {
        self.root.join("clouds")
    }
    pub fn nodes(&self) -> PathBuf {
        self.root.join("nodes")
    }
    pub fn node(&self, name: &str) -> PathBuf {
        self.nodes().join(name)
    }
    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }
    pub fn log(&self, component: &str) -> PathBuf {
        self.logs().join(format!("{component}.log"))
    }
}
