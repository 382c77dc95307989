// The nodes. In `funk dev` they can be killed, paused and restarted.

import { devUrl } from '../api.js';
import { changeButton } from '../dialog.js';
import { h } from '../dom.js';
import { count, number } from '../format.js';
import { read } from '../sources.js';
import { badge, loaded, note, section, table } from '../widgets.js';

const SHOWN_FAULTS = 10;
const ACTIONS = {
  kill: ['Kill', 'Its program and its proxy get SIGKILL. The other nodes take over its keys.'],
  pause: ['Pause', 'Its program and its proxy freeze until you resume them. The other nodes take over its keys.'],
  resume: ['Resume', 'Its program and its proxy continue.'],
  restart: ['Restart', 'A running node first hands its keys over. It then starts with your current code.'],
};

function members(cluster) {
  const row = (node) => [h('strong', node.name), badge(node.tone, node.condition), [node.role, node.version && `, version ${node.version}`], node.address, number(node.shards)];
  const tolerance = cluster.fault_tolerance;
  const remark = tolerance !== null && (tolerance ? `${count(tolerance, 'more voter')} may fail` : 'the cluster stops if a voter fails');
  return section('nodes', ['Nodes', remark], table(['Node', 'State', 'Role', 'Address', 'Shards#'], cluster.nodes.map(row)));
}

function devRow(node) {
  const buttonFor = (action) => {
    const [[label, effect], path] = [ACTIONS[action], `nodes/${node.name}/${action}`];
    const command = () => [`curl -X POST ${devUrl()}/${path}`, ''];
    return changeButton(label, { title: `${label} ${node.name}?`, effect, command, request: () => [path] });
  };
  const runs = node.state === 'running';
  const tone = { running: 'good', killed: 'bad', crashed: 'bad' }[node.state] ?? 'warn';
  const shards = runs && h('a', { href: node.console, target: '_blank' }, number(node.shards));
  const buttons = h('div.buttons', { 'data-key': node.state }, node.actions.map(buttonFor));
  return { key: node.name, cells: [h('strong', node.name), badge(tone, node.state), runs && (node.leader ? 'leader' : 'follower'), shards, buttons] };
}

/** They come from `funk dev` itself, so they are current even while no node runs. */
export function devNodes() {
  const fault = ({ at_ms: ms, action, node }) => h('li', `${action} ${node} `, h('small', `${(ms / 1000).toFixed(1)} s after the start`));
  const draw = ({ nodes: all, timeline, url }) => [
    note('Your program is at ', h('a', { href: url, target: '_blank' }, url), '. Kill a node to see that no state is lost.'),
    table(['Node', 'State', 'Role', 'Shards#', ''], all.map(devRow)),
    timeline.length > 0 && [h('h3', 'Recent faults and restarts'), h('ol.plain', { id: 'faults' }, timeline.slice(-SHOWN_FAULTS).reverse().map(fault))],
  ];
  return section('nodes', 'Nodes', loaded(read('status', {}, { intervalMs: 0 }), draw));
}

export const nodes = (cluster) => (cluster.is_dev ? devNodes() : members(cluster));
