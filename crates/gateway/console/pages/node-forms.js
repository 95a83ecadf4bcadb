// The form that drains a node.

import { path, request } from "../api/client.js";

/**
 * @param {Json} node
 * @returns {import("../ui/dialog.js").Form}
 */
export const drain = ({ node_id: id, draining }) => ({
  title: draining ? `Stop draining node ${id}` : `Drain node ${id}`,
  text: draining
    ? "Replicas that have moved stay where they are."
    : "This moves all replicas to the other nodes, and places no new ones on this node.",
  submit: draining ? "Stop draining" : "Drain",
  async run() {
    await request(path`nodes/${id}:drain`, { body: { cancel: draining } });
  },
});
