"""A node's metrics, traces, slow call log and cluster report. frontends/http serves them."""
