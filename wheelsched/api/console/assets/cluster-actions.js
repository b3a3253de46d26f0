// Drains a node and takes it back, and resets a callback target's circuit breaker.

import { get } from "./api.js";
import { ActionButton } from "./dialogs.js";
import { defineAction } from "./draft.js";
import { html } from "./parts.js";

const isDraining = (id) => get("cluster").then(({ nodes }) => nodes.some((node) => node.id === id && node.state === "draining"));

const DRAIN = defineAction("drain-node", {
  needs: "admin",
  title: ({ id }) => `Drain ${id}`,
  verb: "Drain node",
  body: () =>
    html`<p>The node hands over its leaderships, and its replicas if other nodes have room. Jobs keep running, and you can undo this.</p>`,
  async submit(_, { send, subject: { id } }) {
    await send("POST", `cluster/nodes/${id}:drain`, {}, { isDone: () => isDraining(id) });
    return `${id} is draining.`;
  },
});

const UNDRAIN = defineAction("undrain-node", {
  needs: "admin",
  isImmediate: true,
  title: ({ id }) => `Undrain ${id}`,
  verb: "Undrain node",
  async submit(_, { send, subject: { id, http, peer } }) {
    await send("POST", "cluster/nodes", { id, http, peer }, { isDone: async () => !(await isDraining(id)) });
    return `Took ${id} back.`;
  },
});

export function DrainButton({ node, isAlone }) {
  if (node.leaves) return null; // for ever: it cannot be taken back
  if (node.state === "draining")
    return html`<${ActionButton} action=${UNDRAIN} subject=${node} class="small" aria-label="Undrain ${node.id}">Undrain<//>`;
  const refusal = isAlone && "A single node cannot be drained.";
  return html`<${ActionButton} action=${DRAIN} subject=${node} class="small" aria-label="Drain ${node.id}" refusal=${refusal}>Drain…<//>`;
}

const RESET_BREAKER = defineAction("reset-breaker", {
  needs: "operate",
  isImmediate: true,
  title: ({ target }) => `Reset ${target}`,
  verb: "Reset the breaker",
  submit: (_, { send, subject }) => send("POST", "targets:reset", subject).then(() => `Closed the breaker of ${subject.target}.`),
});

export const ResetBreakerButton = ({ target, state, failing_urls }) =>
  (state !== "closed" || failing_urls) &&
  html`<${ActionButton} action=${RESET_BREAKER} subject=${{ target }} class="small" aria-label="Reset ${target}">Reset<//>`;
