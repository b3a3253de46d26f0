"""The options with which the simulators take their seeds."""

import argparse


def add_seed_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--seeds", type=int, default=1, metavar="N", help="how many consecutive seeds to run")


def seeds_of(options: argparse.Namespace) -> range:
    return range(options.seed, options.seed + options.seeds)
