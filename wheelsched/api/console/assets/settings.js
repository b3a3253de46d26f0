// The dialog behind `?`: who is logged in, the theme, the shortcuts.

import { logins, prefer, state, update } from "./api.js";
import { ActionButton, Dialog, DialogButtons } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { LOCAL_ZONE, time } from "./format.js";
import { Facts, Field, html } from "./parts.js";

const LOG_OUT = defineAction("log-out", {
  isImmediate: true,
  title: "Log out",
  verb: "Log out",
  body: () => html`<p>Only a node can end a login. Until one responds, this browser stays logged in, unless you delete its cookies for this site.</p>`,
  async submit(_, { send }) {
    // A 401 means that this tab's login has ended already.
    await send("DELETE", "session").catch((error) => error.status === 401 || Promise.reject(error));
    logins.postMessage(null);
    location.replace("#/"); // the next user may not see this tenant
    update({ session: null, isLocked: false, dialog: null, unsettled: new Map(), typed: new Map() });
    return "Logged out.";
  },
});

export function Settings({ sections }) {
  const { auth, name, user, scopes, queues, expires_at } = state.session;
  const hasToken = auth === "token";
  const token = { Token: name, Scopes: scopes.join(", "), Queues: queues?.join(", "), Expires: expires_at && time(expires_at) };
  const shortcuts = [
    ...sections.map(({ letter, title }) => [`g ${letter}`, title]),
    ["/", "Search"],
    ["j k", "Next, previous row"],
    ["x", "Select the row"],
    ["?", "This dialog"],
  ];
  return html`
    <${Dialog} title="Settings">
      ${hasToken && html`<${Facts} of=${token} />`}
      <div class="fields">
        <${Preference} label="Theme" name="theme" options=${{ system: "System", light: "Light", dark: "Dark" }} />
        <${Preference} label="Times in" name="zone" options=${{ local: LOCAL_ZONE, UTC: "UTC" }} />
        <${Preference} label="Shortcuts" name="shortcuts" options=${{ on: "On", off: "Off" }} />
      </div>
      <ul class="shortcuts">${shortcuts.map(([keys, what]) => html`<li><kbd>${keys}</kbd>${what}</li>`)}</ul>
      <${DialogButtons}>${hasToken && !user && html`<${ActionButton} action=${LOG_OUT}>Log out<//>`}<//>
    <//>
  `;
}

function Preference({ name, ...rest }) {
  return html`<${Field} value=${state[name]} onChange=${({ target }) => prefer(name, target.value)} ...${rest} />`;
}
