//! A private certificate authority and the certificates that it has signed.

use std::process::Command;

use tempfile::TempDir;

/// A folder with the CA certificate (`ca.pem`), a server certificate for this machine (`cert.pem`,
/// `key.pem`), a client certificate (`client.pem`, `client.key`), and a self-signed certificate
/// (`stranger.pem`, `stranger.key`).
pub struct Certificates {
    pub folder: TempDir,
}

impl Certificates {
    pub fn new() -> Certificates {
        let files = Certificates {
            folder: tempfile::tempdir().unwrap(),
        };
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2";
        files.openssl(&format!(
            "req -x509 {key} -subj /CN=authority -keyout ca.key -out ca.pem"
        ));
        let signed = "-CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:FALSE -addext subjectAltName=DNS:localhost,DNS:*.locks.test,IP:127.0.0.1";
        files.openssl(&format!(
            "req -x509 {key} {signed} -subj /CN=localhost -keyout key.pem -out cert.pem"
        ));
        files.openssl(&format!(
            "req -x509 {key} {signed} -subj /CN=client -keyout client.key -out client.pem"
        ));
        files.openssl(&format!(
            "req -x509 {key} -subj /CN=stranger -keyout stranger.key -out stranger.pem"
        ));
        files
    }

    pub fn path(&self, name: &str) -> String {
        self.folder.path().join(name).to_str().unwrap().to_owned()
    }

    pub fn pem(&self, name: &str) -> Vec<u8> {
        std::fs::read(self.path(name)).unwrap()
    }

    pub fn openssl(&self, line: &str) {
        let output = Command::new("openssl")
            .args(line.split(' '))
            .current_dir(self.folder.path())
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
    }
}
