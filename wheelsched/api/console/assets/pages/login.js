// The token goes to the node once and comes back as a cookie that no script can read.

import { get, href, post, update } from "../api.js";
import { useAction } from "../dialogs.js";
import { Command, Field, Page, Problem, html, submitting } from "../parts.js";

export default function Login() {
  const [logIn, error] = useAction(async ({ token }) => {
    await post("session", { token }).catch(explain("This token is unknown, expired or revoked."));
    const session = await get("session").catch(explain("The browser did not keep the cookie. Open the console over HTTPS."));
    // The overview is closed to a token that is good for some queues alone.
    if (session.queues && !location.hash) location.replace(href("queues"));
    update({ session });
    return `Logged in as ${session.name}.`;
  });
  return html`
    <form class="card stack login" onSubmit=${submitting(logIn)}>
      <${Page} title="Log in" note="Log in with an API token. The session lasts 12 hours.">
        <${Field} label="Token" name="token" type="password" autocomplete="current-password" placeholder="wst_…" required />
        <${Problem} error=${error} />
        <button class="primary">Log in</button>
        <div>
          <small>An administrator can create a token for you:</small>
          <${Command} text="wheelsched tokens create ada --scope read --scope operate --scope produce" />
        </div>
      <//>
    </form>
  `;
}

const explain = (message) => (error) => {
  throw error.status === 401 ? Object.assign(error, { message }) : error;
};
