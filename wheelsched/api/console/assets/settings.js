// The dialog behind `?`: who is logged in, the theme, the shortcuts.

import { prefer, send, state, update } from "./api.js";
import { Dialog, useAction } from "./dialogs.js";
import { LOCAL_ZONE, time } from "./format.js";
import { Facts, Field, html } from "./parts.js";

export function Settings({ sections }) {
  const { auth, name, user, scopes, queues, expires_at } = state.session;
  const hasToken = auth === "token";
  const [logOut, error] = useAction(async () => {
    await send("DELETE", "session");
    update({ session: null, dialog: null });
    return "Logged out.";
  });
  const token = { Token: name, Scopes: scopes.join(", "), Queues: queues?.join(", "), Expires: expires_at && time(expires_at) };
  const shortcuts = [
    ...sections.map(({ letter, title }) => [`g ${letter}`, title]),
    ["/", "Search"],
    ["j k", "Next, previous row"],
    ["x", "Select the row"],
    ["?", "This dialog"],
  ];
  return html`
    <${Dialog} title="Settings" error=${error} buttons=${hasToken && !user && html`<button type="button" onClick=${logOut}>Log out</button>`}>
      ${hasToken && html`<${Facts} of=${token} />`}
      <div class="fields">
        <${Preference} label="Theme" name="theme" options=${{ system: "System", light: "Light", dark: "Dark" }} />
        <${Preference} label="Times in" name="zone" options=${{ local: LOCAL_ZONE, UTC: "UTC" }} />
        <${Preference} label="Shortcuts" name="shortcuts" options=${{ on: "On", off: "Off" }} />
      </div>
      <ul class="shortcuts">${shortcuts.map(([keys, what]) => html`<li><kbd>${keys}</kbd>${what}</li>`)}</ul>
    <//>
  `;
}

function Preference({ name, ...rest }) {
  return html`<${Field} value=${state[name]} onChange=${({ target }) => prefer(name, target.value)} ...${rest} />`;
}
