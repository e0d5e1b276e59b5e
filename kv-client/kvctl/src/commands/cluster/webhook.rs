//! `kvctl webhook`: sets, tests and shows the webhook to which the cluster sends its alerts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Subcommand;
use kv_proto::levels::ALERT_WEBHOOK;
use kv_proto::pb::admin::v1::{
    DeleteAlertWebhookRequest, GetAlertWebhookRequest, SetAlertWebhookRequest, TestAlertWebhookRequest,
};
use kv_view::human;
use kv_view::webhook::WebhookView;
use serde_json::json;

use crate::context::Context;
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::output::{Grid, Text};
use crate::io::style::Style;

/// Subcommands of `webhook`.
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum WebhookCommand {
    /// Show the webhook, its last failure and its alerts
    #[command(visible_alias = "status")]
    Show,
    /// Send the problems that `doctor` finds to a receiver of Alertmanager's webhook format
    Set(SetArgs),
    /// Send a test alert and its resolution
    Test,
    /// Stop sending alerts
    #[command(visible_alias = "rm")]
    Delete,
}

/// Arguments of `webhook set`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SetArgs {
    /// The receiver's http or https URL
    #[arg(required_unless_present = "url_file", conflicts_with = "url_file")]
    url: Option<String>,
    /// Read the URL from a file, which keeps it out of the shell's history
    #[arg(long, value_name = "FILE")]
    url_file: Option<PathBuf>,
    /// File with the receiver's bearer token, or with a whole Authorization value such as "Basic BASE64"
    #[arg(long, value_name = "FILE")]
    auth_file: Option<PathBuf>,
    /// CA certificates (PEM) of the receiver, trusted in addition to the system's
    #[arg(long, value_name = "FILE")]
    receiver_ca: Option<PathBuf>,
    /// How long a problem must last before it is sent, and be gone before it is resolved; 1s to 1h
    #[arg(long, value_name = "DURATION", value_parser = duration::parse, default_value = "30s")]
    hold: Duration,
}

impl SetArgs {
    fn request(&self) -> Result<SetAlertWebhookRequest, Failure> {
        let hold_seconds = u32::try_from(self.hold.as_secs()).unwrap_or(u32::MAX);
        if hold_seconds == 0 {
            return Err(Failure::usage("--hold must be at least 1s"));
        }
        Ok(SetAlertWebhookRequest {
            url: self.url.clone().map_or_else(|| read(self.url_file.as_deref()), Ok)?,
            token: read(self.auth_file.as_deref())?,
            ca_certificates: read(self.receiver_ca.as_deref())?,
            hold_seconds,
        })
    }
}

/// Returns the text of a file without the white space around it, or nothing without a file.
fn read(path: Option<&Path>) -> Result<String, Failure> {
    let Some(path) = path else { return Ok(String::new()) };
    let bytes =
        std::fs::read(path).map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))?;
    match kv_client::tls::pem::text(&bytes).trim() {
        "" => Err(Failure::usage(format!("{} is empty: nothing was changed", path.display()))),
        text => Ok(text.to_owned()),
    }
}

impl Context {
    /// Runs `webhook`.
    pub(crate) async fn webhook(&self, command: &WebhookCommand) -> Result<Exit, Failure> {
        self.run_webhook(command).await.map_err(|failure| failure.needing_level("alert webhooks", ALERT_WEBHOOK))
    }

    async fn run_webhook(&self, command: &WebhookCommand) -> Result<Exit, Failure> {
        let admin = self.admin();
        match command {
            WebhookCommand::Show => {
                let view = self.webhook_view().await?;
                self.output.show(json!(view), |style| describe(&view, style))?;
            }
            WebhookCommand::Set(args) => {
                let request = args.request()?;
                self.write("set the webhook", admin.set_alert_webhook(request)).await?;
                let view = self.webhook_view().await?;
                self.output.show(json!(view), |_| "the webhook is set: `kvctl webhook test` tries it".to_owned())?;
            }
            WebhookCommand::Test => {
                let tested =
                    self.write("test the webhook", admin.test_alert_webhook(TestAlertWebhookRequest {})).await?;
                let node = tested.node_id;
                self.output.show(json!({ "node": node }), |_| {
                    format!("the receiver accepted a test alert from node {node}")
                })?;
            }
            WebhookCommand::Delete => {
                let request = DeleteAlertWebhookRequest {};
                let existed = self.write("delete the webhook", admin.delete_alert_webhook(request)).await?.existed;
                let text = if existed { "the webhook is deleted" } else { "no webhook was set" };
                self.output.show(json!({ "existed": existed }), |_| text.to_owned())?;
            }
        }
        Ok(Exit::Ok)
    }

    async fn webhook_view(&self) -> Result<WebhookView, Failure> {
        let found = self.admin().get_alert_webhook(GetAlertWebhookRequest {}).await;
        Ok(WebhookView::of(&found.map_err(|error| error.read("read the webhook"))?))
    }
}

fn describe(view: &WebhookView, style: Style) -> String {
    let Some(origin) = &view.origin else { return "no webhook is set".to_owned() };
    let sender = view.sender.map_or_else(|| "being chosen".to_owned(), |node| format!("node {node}"));
    let delivery = view.failure.as_ref().map_or_else(|| "no failure".to_owned(), |why| format!("retrying: {why}"));
    let token = if view.has_token { ", with a token" } else { "" };
    let hold = human::duration(Duration::from_secs(view.hold_seconds.into()));
    let summary = format!("receiver  {origin}{token}\nhold      {hold}\nsender    {sender}\ndelivery  {delivery}");
    if view.alerts.is_empty() {
        return summary;
    }
    let mut grid = Grid::new(&["ALERT", "SUBJECT", "SEVERITY", "STATUS", "STARTED", "DELIVERED"]);
    for alert in &view.alerts {
        grid.row(vec![
            Text::from(&alert.problem),
            Text::from(&alert.subject),
            Text::from(&alert.severity),
            alert.status.into(),
            human::datetime(alert.starts_ms).into(),
            if alert.delivered { "yes" } else { "no" }.into(),
        ]);
    }
    format!("{summary}\n\n{}", grid.render(style))
}
