"""`datavector demo`: an aggregator and several hospitals on one machine. Start reading at `story`."""
