<?xml version="1.0" ?>
<!DOCTYPE nvidia_smi_log SYSTEM "nvsmi_device_v13.dtd">
<!-- Made up: a cloud machine whose GPU has half of its PCIe lanes, an old corrected error, and no MIG. -->
<nvidia_smi_log>
	<driver_version>570.124.06</driver_version>
	<gpu id="00000000:00:1E.0">
		<product_name>Tesla T4</product_name>
		<mig_mode><current_mig>N/A</current_mig><pending_mig>N/A</pending_mig></mig_mode>
		<pci>
			<pci_gpu_link_info>
				<pcie_gen><max_link_gen>3</max_link_gen><current_link_gen>1</current_link_gen></pcie_gen>
				<link_widths><max_link_width>16x</max_link_width><current_link_width>8x</current_link_width></link_widths>
			</pci_gpu_link_info>
			<replay_counter>12</replay_counter>
		</pci>
		<performance_state>P8</performance_state>
		<clocks_event_reasons><clocks_event_reason_gpu_idle>Active</clocks_event_reason_gpu_idle></clocks_event_reasons>
		<fb_memory_usage><total>15360 MiB</total><reserved>400 MiB</reserved><used>0 MiB</used></fb_memory_usage>
		<utilization><gpu_util>0 %</gpu_util><memory_util>0 %</memory_util></utilization>
		<ecc_errors>
			<volatile><dram_correctable>0</dram_correctable><dram_uncorrectable>0</dram_uncorrectable></volatile>
			<aggregate><sram_correctable>2</sram_correctable><dram_correctable>3</dram_correctable></aggregate>
		</ecc_errors>
		<remapped_rows>N/A</remapped_rows>
		<temperature><gpu_temp>31 C</gpu_temp><gpu_temp_slow_threshold>93 C</gpu_temp_slow_threshold></temperature>
		<clocks><sm_clock>300 MHz</sm_clock></clocks>
		<max_clocks><sm_clock>1590 MHz</sm_clock></max_clocks>
	</gpu>
</nvidia_smi_log>
