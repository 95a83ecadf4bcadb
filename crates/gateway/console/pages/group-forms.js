// The forms that change consumer groups.

import { path, request } from "../api/client.js";
import { navigate } from "../router.js";
import { refresh } from "../state/cluster.js";

/**
 * @param {Json} group
 * @returns {import("../ui/dialog.js").Form}
 */
export const seekGroup = ({ name, topics }) => ({
  title: `Seek ${name}`,
  text: "The group's consumers continue at this position when they start again.",
  fields: [
    {
      name: "topic",
      label: "Topic",
      options: [["", "All topics"], ...topics.map((/** @type {string} */ it) => [it, it])],
    },
    {
      name: "to",
      label: "Position",
      options: [
        ["time", "A time"],
        ["earliest", "The oldest message: read everything again"],
        ["latest", "The end: skip the whole lag"],
      ],
    },
    { name: "time", label: "Time", type: "datetime-local", required: true, when: (values) => values.to === "time" },
  ],
  confirm: name,
  submit: "Seek",
  danger: true,
  async run({ topic, to, time }) {
    const position = to === "time" ? { time: new Date(time).toISOString() } : { [to]: {} };
    const positions = (topic ? [topic] : topics).map((/** @type {string} */ it) => ({ topic: it, position }));
    await request(path`consumerGroups/${name}:setOffsets`, { body: { positions } });
  },
});

/**
 * @param {string} name
 * @returns {import("../ui/dialog.js").Form}
 */
export const deleteGroup = (name) => ({
  title: `Delete ${name}`,
  text: "Its offsets are lost. A consumer that joins later starts where its `auto.offset.reset` says.",
  confirm: name,
  submit: "Delete",
  danger: true,
  async run() {
    await request(path`consumerGroups/${name}`, { method: "DELETE" });
    await refresh();
    navigate("groups");
  },
});
