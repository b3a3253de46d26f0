"""The periodic repairs that `--without` can remove. The simulation must fail without each of them."""

from typing import Final

_REMOTE: Final = "wheelsched.scheduler.remote"
_SHARES: Final = "wheelsched.scheduler.shares"

RENEWALS: Final = {
    "missing-reports": f"{_SHARES}.limit_coordinator.LimitCoordinator._ask_missing_leaders",
    "lost-tokens": f"{_SHARES}.limit_ledgers.StrictRateLedger._replace_lost_tokens",
    "usage-reports": f"{_SHARES}.limit_shares.LimitShareClient._renew",
    "demand-digests": f"{_REMOTE}.demand.DemandSender._send_digests",
    "repeated-offers": f"{_REMOTE}.offers.JobOfferSender.review",
    "promise-expiry": f"{_REMOTE}.acceptance.OfferAcceptor.expire",
}
