// The token goes to the node once and comes back as a cookie that no script can read.

import { useEffect, useState } from "../vendor/hooks.js";
import { enter, get, loginOf, logins, state } from "../api.js";
import { ActionForm } from "../dialogs.js";
import { defineAction, fieldError } from "../draft.js";
import { Command, Page, Problem, html } from "../parts.js";

const LOG_IN = defineAction("log-in", {
  title: "Log in",
  verb: "Log in",
  fields: () => ({ token: { label: "Token", type: "password", autocomplete: "current-password", placeholder: "wst_…", required: true } }),
  body: (_, fields) => fields(),
  async submit({ token }, { send }) {
    await send("POST", "session", { token }, { isVolatile: true }).catch(explain("This token is unknown, expired or revoked."));
    const session = await get("session").catch(explain("The browser did not keep the cookie. Open the console over HTTPS."));
    logins.postMessage(loginOf(session));
    enter(session);
    return `Logged in as ${session.name}.`;
  },
});

const explain = (message) => (error) => {
  throw error.status === 401 ? fieldError("token", message) : error;
};

const who = ({ name, tenant }) => `${name ?? "anybody"} · ${tenant ?? "all tenants"}`;

export default function Login() {
  // Behind a proxy that signs people on, a token would have no effect.
  if (state.session?.user || state.session?.auth === "none") {
    return html`<div class="card stack login"><${Page} title="Sign on again"><${EndedLogin} /><//></div>`;
  }
  const note = "Log in with an API token. The session lasts 12 hours.";
  return html`
    <div class="card stack login">
      <${Page} title="Log in" note=${note}>
        ${state.isLocked && html`<${EndedLogin} />`}
        <${ActionForm} action=${LOG_IN} />
        <div>
          <small>An administrator can create a token for you:</small>
          <${Command} text="wheelsched tokens create ada --scope read --scope operate --scope produce" />
        </div>
      <//>
    </div>
  `;
}

/** Says why this tab has stopped, and offers the login that another tab has made. */
function EndedLogin() {
  const [{ current, error }, setFound] = useState({});
  useEffect(() => {
    const left = new AbortController();
    const look = () =>
      get("session").then(
        (current) => setFound({ current }),
        (error) => setFound({ error }),
      );
    look();
    addEventListener("focus", look, { signal: left.signal });
    logins.addEventListener("message", look, { signal: left.signal });
    return () => left.abort();
  }, []);
  if (error?.isFromProxy) return html`<${Problem} error=${error} />`;
  return html`
    <div class="notice warn" role="alert">
      <strong>The login of ${who(state.session)} has ended</strong>
      <p>Log in to the same tenant to continue with what you have typed.</p>
      ${
        current &&
        html`
        <p>This browser is now logged in as ${who(current)}, and all its tabs share one login.</p>
        <div class="row"><button type="button" onClick=${() => enter(current)}>Continue as ${who(current)}</button></div>
      `
      }
    </div>
  `;
}
